"""The former name of a direct link ticket."""

from channels.direct_handshake import Ticket

Called = Ticket
