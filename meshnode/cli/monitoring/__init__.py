"""Commands that inspect a running mesh."""
