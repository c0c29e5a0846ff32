"""The `runs` commands, and the options that detach and resume a run."""
