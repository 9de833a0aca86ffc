"""Listening sockets: unix, tcp, and those that systemd passes to the engine.

Owns opening them, their owner and mode, and cleaning up. Source: moby daemon/listeners (socket mode 0660, group
`docker`; an unknown group only causes a warning), sd_listen_fds(3).
"""

import contextlib
import errno
import fcntl
import grp
import ipaddress
import logging
import os
import socket
import stat
from collections.abc import Iterator, Mapping, Sequence

from engine.config.daemon import ConfigError, DaemonConfig, split_host
from engine.lib.files import closing_fd
from engine.lib.sockets.descriptors import refuse_descriptors
from engine.lib.sockets.local_addresses import allow_absent_address

log = logging.getLogger(__name__)

BACKLOG = 1024
SOCKET_MODE = 0o660
SYSTEMD_FIRST_FD = 3


class _Inherited(socket.socket):
    """A socket of systemd. It keeps listening after the engine has ended, and clients wait there for the next one."""


def open_listeners(
    hosts: Sequence[str], *, group: str, environment: Mapping[str, str] | None = None
) -> tuple[socket.socket, ...]:
    """Open a listening socket for each address in `hosts`. If one fails, close the others.

    If `hosts` includes `fd://`, an address at which one of systemd's sockets listens is not opened again.

    Args:
        hosts: Addresses as for `--host`: `unix://PATH`, `tcp://HOST:PORT`, or `fd://` for systemd's sockets.
        group: The group of unix sockets, by name or number; "" leaves it unchanged.
        environment: The environment with systemd's LISTEN_FDS; the process's own by default.

    Raises:
        ConfigError: A host cannot be opened; the message names it.
    """
    opened: list[socket.socket] = []
    try:
        for host in sorted(hosts, key=lambda host: split_host(host)[0] != "fd"):
            if not any(isinstance(sock, _Inherited) and _listens_at(sock, host) for sock in opened):
                opened.extend(_open(host, group, os.environ if environment is None else environment))
    except BaseException:
        for sock in opened:
            sock.close()
        raise
    return tuple(opened)


def _listens_at(sock: socket.socket, host: str) -> bool:
    scheme, address = split_host(host)
    if sock.family == socket.AF_UNIX:
        return scheme == "unix" and os.path.realpath(address) in socket_files([sock])
    name, port = sock.getsockname()[:2]
    is_wildcard = ipaddress.ip_address(name).is_unspecified
    return scheme == "tcp" and (address.endswith(f":{port}") if is_wildcard else address == f"{name}:{port}")


def socket_files(sockets: Sequence[socket.socket]) -> set[str]:
    """Return the paths of the unix sockets among these, without symbolic links."""
    return {os.path.realpath(sock.getsockname()) for sock in sockets if _has_file(sock)}


@contextlib.contextmanager
def metrics_listeners(config: DaemonConfig) -> Iterator[Sequence[socket.socket]]:
    """Listen at `--metrics-addr` during the block, if that option is set. Raises ConfigError.

    An address without a host, such as `:9323`, means all IPv4 addresses of the host.
    """
    address = f"0.0.0.0{config.metrics_addr}" if config.metrics_addr.startswith(":") else config.metrics_addr  # noqa: S104
    sockets = open_listeners([f"tcp://{address}"] if address else [], group="")
    try:
        yield sockets
    finally:
        close_listeners(sockets)


@contextlib.contextmanager
def unix_listener(path: str) -> Iterator[socket.socket]:
    """Listen on a unix socket at `path` during the block. Only the engine's user and group can connect."""
    sockets = open_listeners([f"unix://{path}"], group="")
    try:
        yield sockets[0]
    finally:
        close_listeners(sockets)


@contextlib.contextmanager
def restricted_listeners(
    config: DaemonConfig, kept: Sequence[socket.socket], unrestricted: Sequence[socket.socket]
) -> Iterator[Sequence[socket.socket]]:
    """Listen on the restricted API sockets (`config.sockets`) during the block.

    Afterwards the socket files are not deleted, and the supervisor keeps its duplicates of the descriptors open for the
    next engine.

    Args:
        config: The configuration, for the sockets' paths, groups and modes.
        kept: The previous engine's sockets, as the supervisor has kept them. They are reused if possible, and are all
            closed by the end of the block.
        unrestricted: The sockets of the full API. A restricted socket may not have the same path.

    Raises:
        ConfigError: A socket cannot be opened.
    """
    taken = socket_files(unrestricted)
    with contextlib.ExitStack() as stack:
        kept_by_path = {sock.getsockname(): stack.enter_context(sock) for sock in kept}
        sockets = []
        for entry in config.sockets:
            if os.path.realpath(entry.path) in taken:
                raise ConfigError(f"invalid sockets: {entry.path} is also configured as an unrestricted socket")
            group = config.group if entry.group is None else entry.group
            try:
                if entry.path in kept_by_path and _is_socket(entry.path):
                    _set_access(entry.path, group, int(entry.mode, 8))
                    refuse_descriptors(kept_by_path[entry.path])
                    sockets.append(kept_by_path.pop(entry.path))
                else:
                    sockets.append(stack.enter_context(_open_unix(entry.path, group, int(entry.mode, 8))))
            except OSError as error:
                reason = error.strerror or error
                raise ConfigError(f"failed to load listeners: can't create socket {entry.path}: {reason}") from error
        for unused in kept_by_path.values():
            unused.close()
        yield sockets


def _has_file(sock: socket.socket) -> bool:
    return sock.family == socket.AF_UNIX and isinstance(sock.getsockname(), str)


def _is_socket(path: str) -> bool:
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)
    except FileNotFoundError:
        return False


def check_exposure(sockets: Sequence[socket.socket], config: DaemonConfig) -> None:
    """Raise ConfigError if a TCP socket exposes the API to other hosts, unless TLS is explicitly turned on or off.

    A warning is logged for each accepted TCP socket that does not verify its clients.
    """
    for sock in sockets:
        if sock.family == socket.AF_UNIX or config.tlsverify:
            continue
        host, port = sock.getsockname()[:2]
        _check_address(host, port, config)
        log.warning("the API on %s:%d does not verify its clients; use --tlsverify", host, port)


def check_hosts(config: DaemonConfig) -> None:
    """Raise ConfigError if a configured TCP address would expose the API to other hosts without a choice about TLS.

    This applies the rule of `check_exposure` to the configuration, without opening a socket.
    """
    for scheme, address in map(split_host, config.hosts):
        if scheme == "tcp":
            name, _, port = address.rpartition(":")
            try:
                _check_address(name.strip("[]") if ":" in name else socket.gethostbyname(name), int(port), config)
            except (OSError, ValueError) as error:
                raise ConfigError(f"invalid bind address ({address}): unknown host {name}") from error


def _check_address(host: str, port: int, config: DaemonConfig) -> None:
    if config.tls is None and not ipaddress.ip_address(host).is_loopback:
        raise ConfigError(
            f"refusing to listen on {host}:{port} without TLS: every client that reaches it would be root on this "
            "host. Use --tlsverify, or --tls=false if that is intended"
        )


def close_listeners(sockets: Sequence[socket.socket]) -> None:
    """Close the sockets, and remove the files of unix sockets, unless another process has replaced them."""
    for sock in sockets:
        with contextlib.suppress(OSError):
            _unlink_socket(sock)
        sock.close()


def _open(host: str, group: str, environment: Mapping[str, str]) -> list[socket.socket]:
    scheme, address = split_host(host)
    try:
        if scheme == "unix":
            return [_open_unix(address, group)]
        if scheme == "tcp":
            return [_open_tcp(address)]
        return _inherited(environment)
    except OSError as error:
        raise ConfigError(
            f"failed to load listeners: can't create {scheme} socket {address}: {error.strerror}"
        ) from error


def _open_unix(path: str, group: str, mode: int = SOCKET_MODE) -> socket.socket:
    folder = os.path.dirname(path) or "."
    os.makedirs(folder, exist_ok=True)
    with _lock_folder(folder):
        if _is_served(path):
            raise OSError(errno.EADDRINUSE, "another process is listening there")
        with contextlib.suppress(FileNotFoundError):
            file_mode = os.stat(path).st_mode
            if stat.S_ISSOCK(file_mode):
                os.unlink(path)  # left by a process that died
            elif stat.S_ISDIR(file_mode):
                # `docker run -v` creates a folder for a path that does not exist yet. Only an empty one is removed.
                os.rmdir(path)
                log.warning("removed the empty folder %s: restart the containers that mount this socket", path)
        return _bind_unix(path, group, mode)


@contextlib.contextmanager
def _lock_folder(folder: str) -> Iterator[None]:
    """Let one engine at a time look for an unused socket and replace it.

    Otherwise the second of two engines could remove the first one's socket before that one listens.
    """
    with closing_fd(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield


def _bind_unix(path: str, group: str, mode: int) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        # `listen` comes last, so that no client can connect before the mode is set.
        sock.bind(path)
        refuse_descriptors(sock)
        _set_access(path, group, mode)
        sock.listen(BACKLOG)
    except BaseException:
        sock.close()
        raise
    return sock


def _set_access(path: str, group: str, mode: int) -> None:
    os.chown(path, 0 if os.geteuid() == 0 else -1, _group_id(group))
    os.chmod(path, mode)


def _open_tcp(address: str) -> socket.socket:
    name, _, port = address.rpartition(":")
    host = name.strip("[]")
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bind_tcp(sock, host, int(port))
        sock.listen(BACKLOG)
    except socket.gaierror as error:
        sock.close()
        raise OSError(errno.EINVAL, f"unknown host {host}") from error
    except BaseException:
        sock.close()
        raise
    return sock


def _bind_tcp(sock: socket.socket, host: str, port: int) -> None:
    """Bind a socket, also to an address that comes later in a boot, such as that of a VPN or of the default bridge."""
    try:
        sock.bind((host, port))
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise
        allow_absent_address(sock)
        sock.bind((host, port))
        log.warning("the host does not have the address %s yet: port %d answers once it has", host, port)


def _inherited(environment: Mapping[str, str]) -> list[socket.socket]:
    """Return the sockets that systemd opened for this process (`fd://`)."""
    if environment.get("LISTEN_PID") != str(os.getpid()) or not environment.get("LISTEN_FDS", "").isdecimal():
        raise ConfigError(
            "failed to load listeners: no sockets found via socket activation: "
            "make sure the service was started by systemd"
        )
    count = int(environment["LISTEN_FDS"])
    sockets: list[socket.socket] = [_Inherited(fileno=fd) for fd in range(SYSTEMD_FIRST_FD, SYSTEMD_FIRST_FD + count)]
    for sock in sockets:
        os.set_inheritable(sock.fileno(), False)
        refuse_descriptors(sock)
    return sockets


def _group_id(group: str) -> int:
    """Return the id of a group's name or number. Logs a warning and returns -1 (unchanged) for an unknown name."""
    if group.isdecimal():
        return int(group)
    if not group or os.geteuid() != 0:
        return -1
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        log.warning("could not change the group of the socket to %s: group %s not found", group, group)
        return -1


def _is_served(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(path)
        except OSError:
            return False
        return True


def _unlink_socket(sock: socket.socket) -> None:
    if sock.family != socket.AF_UNIX or isinstance(sock, _Inherited):
        return
    path = sock.getsockname()
    if isinstance(path, str) and path and not _is_served_by_other(path, sock):
        os.unlink(path)


def _is_served_by_other(path: str, sock: socket.socket) -> bool:
    """Return whether another process listens on the path.

    This stops listening and tries to connect, because a socket and its file have different inodes.
    """
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
    return _is_served(path)
