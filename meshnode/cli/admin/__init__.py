"""Commands for keys, certificates, backups and recovery."""
