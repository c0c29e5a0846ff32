"""Backups of a running mesh, and their restoration into a stopped node.

records       the file format
collect       gathers the records from all live nodes
carried_runs  the runs that stay from the previous backup
run_pages     copies runs between stores
later_states  what a data directory knows of the time after a backup
ended_runs    the results that a restore keeps
restore       verifies a file, and starts a new epoch from it
"""
