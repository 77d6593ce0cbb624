"""Stalls fsync and fdatasync through seccomp_unotify(2).

A preloaded library would not affect etcd, because Go makes its system calls directly.
"""

import ctypes
import fcntl
import platform
import struct
import threading
from contextlib import suppress

from clusters import BenchError

# The numbers of seccomp, fsync and fdatasync.
SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
RET_ALLOW, RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
SET_MODE_FILTER, FLAG_NEW_LISTENER, FLAG_CONTINUE = 1, 8, 1
NOTIF_RECV, NOTIF_SEND, NOTIF_BYTES = 0xC0502100, 0xC0182101, 80


def intercept_syncs(is_working: threading.Event) -> None:
    """Makes each sync wait for the event, in all processes that the calling thread starts."""
    if platform.machine() not in SYSTEM_CALLS:
        raise BenchError(f"cannot stall disks on {platform.machine()}; select other rows")
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    instructions = [
        (BPF_LOAD, 0, 0, 0),
        (BPF_JUMP_IF_EQUAL, 2, 0, fsync),
        (BPF_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (BPF_RETURN, 0, 0, RET_ALLOW),
        (BPF_RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    listener = libc.syscall(seccomp, SET_MODE_FILTER, FLAG_NEW_LISTENER, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")
    threading.Thread(target=resume_syncs, args=(listener, is_working), daemon=True).start()


def resume_syncs(listener: int, is_working: threading.Event) -> None:
    while True:
        # ENOENT means that a signal has interrupted the sync or ended the server.
        with suppress(FileNotFoundError, InterruptedError):
            [call] = struct.unpack_from("Q", fcntl.ioctl(listener, NOTIF_RECV, bytes(NOTIF_BYTES)))
            is_working.wait()
            fcntl.ioctl(listener, NOTIF_SEND, struct.pack("QqiI", call, 0, 0, FLAG_CONTINUE))
