"""Worker processes that run user code, and the pool that supervises them.

    protocol             Task, and the messages between pool and worker
    assignment           pure scheduling: placement, retries, isolation of crash suspects
    pool                 sends tasks, returns results, drains
    supervisor           starts, monitors, replaces and reloads workers; `supervised_worker` is its record of one
    timeout_enforcement  interrupts or kills blocked workers
    hosts, process_host  workers as threads, or as processes behind a local ZeroMQ socket
    runner               runs programs, metrics and tools inside a worker; `tool_client` sends their tool calls
    process              the entry point of a worker process

The path of a task:

    pool.run -> assignment -> Run (packed per tick) -> ipc -> runner -> thread -> program -> metric -> Done -> pool.run

Workers are stateless. When one crashes, its tasks are retried in isolation, so the culprit cannot take other tasks down
again. After `MAX_ATTEMPTS` it fails with WorkerCrashed.

A task may therefore run more than once. A child process that both leaves its process group and clears its environment
can outlive its worker.
"""
