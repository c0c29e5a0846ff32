"""Sets up a mesh with one command per machine: `up`, `invite`, `join` and `down`."""
