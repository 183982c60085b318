"""A minimal NBD client with simple replies, which may have several requests in flight."""

import socket
import struct

READ, WRITE, FLUSH, TRIM, WRITE_ZEROES = 0, 1, 3, 4, 6
NAMES = {READ: "read", WRITE: "write", FLUSH: "flush", TRIM: "trim", WRITE_ZEROES: "write zeroes"}
FUA, NO_HOLE = 1, 2
NOT_PERMITTED, IO_ERROR, NO_SPACE, SHUTDOWN = 1, 5, 28, 108
_OPTION, _OPTION_REPLY = struct.Struct(">8sII"), struct.Struct(">QIII")
_REQUEST, _REPLY = struct.Struct(">IHHQQI"), struct.Struct(">IIQ")
_GO, _ACKNOWLEDGED, _INFORMATION = 7, 1, 3


class Refused(OSError):
    """The server does not open the export."""


class Connection:
    """Every method raises ``OSError`` when the connection is lost."""

    def __init__(self, address, name, timeout_s):
        self._socket = socket.create_connection(address, timeout_s)
        self.port = self._socket.getsockname()[1]
        self._lengths = {}  # of the reads in flight
        try:
            self._negotiate(name.encode())
        except OSError:
            self.close()
            raise

    def _negotiate(self, name):
        self._receive(18)
        option = struct.pack(">I", len(name)) + name + bytes(2)
        self._socket.sendall(struct.pack(">I", 3) + _OPTION.pack(b"IHAVEOPT", _GO, len(option)) + option)
        while True:
            _, _, kind, length = _OPTION_REPLY.unpack(self._receive(_OPTION_REPLY.size))
            data = self._receive(length)
            if kind == _ACKNOWLEDGED:
                return
            if kind != _INFORMATION:
                raise Refused(data.decode(errors="replace"))
            if data[:2] == bytes(2):
                (self.size_bytes,) = struct.unpack_from(">Q", data, 2)

    def _receive(self, length):
        data = b""
        while len(data) < length:
            if not (part := self._socket.recv(length - len(data))):
                raise ConnectionResetError("the server has closed the connection")
            data += part
        return data

    def send(self, cookie, kind, offset, length, flags, data):
        self._lengths[cookie] = length if kind == READ else 0
        self._socket.sendall(_REQUEST.pack(0x25609513, flags, kind, cookie, offset, length) + data)

    def receive(self):
        """The cookie, the error number and the data of the next reply."""
        _, code, cookie = _REPLY.unpack(self._receive(_REPLY.size))
        length = self._lengths.pop(cookie)
        return cookie, code, b"" if code else self._receive(length)

    def close(self):
        self._socket.close()

    def wait_at_most(self, timeout_s):
        self._socket.settimeout(timeout_s)
