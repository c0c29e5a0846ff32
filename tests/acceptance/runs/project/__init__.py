"""The project that the users of these tests deploy and submit."""
