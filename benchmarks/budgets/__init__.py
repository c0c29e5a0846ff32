"""What an ample budget costs in time and money. See `__main__`."""
