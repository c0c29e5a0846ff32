"""The HTTPS proxy of `meshnode exec --proxy`, which brings the requests of programs without hooks to the gateway.

server          accepts the command's connections, and opens those to the vendors' hosts
certificates    the run's certificate authority
tunnels         connects to all other hosts, through the user's own proxy
variables       directs the command to the proxy
"""
