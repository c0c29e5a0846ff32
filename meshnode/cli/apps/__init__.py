"""Commands that create, deploy and call an app."""
