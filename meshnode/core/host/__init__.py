"""Operating system facilities: files, directories, locks and local sockets.

node_registry       lets the command line find local nodes
runtime_directory   where their records are
local_cluster       the running nodes of `meshnode cluster up`
node_client         the client of a node's HTTP API
inherited_settings  the settings that clients, jobs and joiners take over
join_settings       how a client joins this machine's mesh
seeds_variable      reads MESHNODE_SEEDS
user_directories    the user's home, state and cache directories
socket_directories  directories for worker sockets
unix_socket         a framed Unix socket server for workers
directory_lock      checks whether a data directory is in use
atomic_files        atomic file replacement
ready_file          the file that announces a ready server
private_files       owner-only data files
failed_writes       reports and retries failed background writes
file_descriptors    raises and monitors the open-file limit
worker_log_config   passes log settings to workers
safe_stdout         standard streams that ignore write errors
"""
