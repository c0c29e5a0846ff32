"""What a node finds on its machine, and leaves there for others of the same user.

local_nodes    the nodes that run here: how the command line finds them
user_places    folders of the user that a node runs as
socket_places  folders for the sockets between a node and its workers
local_door     such a socket, for one worker process: frames go in, frames come out
atomic_files   atomic file replacement
ready_file     the file that announces a ready server
private_files  owner-only data files
failed_writes  background writes that failed: reported in health, and retried
descriptors    how many a process may hold
log_setup      how to log, told to worker processes
printing       standard output that fails nobody
"""
