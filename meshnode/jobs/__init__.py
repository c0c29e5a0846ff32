"""Jobs: detached runs that execute a user's own script or command."""
