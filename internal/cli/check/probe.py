"""The part of "freehold check hosts" that runs in a guest: python3 - COMMAND [ARGUMENT...]

Each command may be repeated, and prints one JSON object. It reports a fault that it has observed
under the key "error". It needs only the standard library, which cloud-init brings along.
"""

import errno
import hashlib
import json
import os
import socket
import subprocess
import sys
import threading
import time

DISK_FILE = "/var/lib/freehold-check"
MEMORY_FILE = "/dev/shm/freehold-check"
MIB = 1 << 20
# From <linux/in.h>.
IP_MTU_DISCOVER, IP_PMTUDISC_DO, IP_MTU = 10, 2, 14
UDP_HEADERS = 28
SMALL_PACKET = 100
# In a large region, the route and the name of a new VM can take 45 seconds to reach all hosts.
PATIENCE = 60


def retry(attempt):
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return attempt()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def in_background(work):
    """Runs work in a process that outlives the SSH session."""
    if os.fork() != 0:
        return
    try:
        os.setsid()
        null = os.open(os.devnull, os.O_RDWR)
        for fd in range(3):
            os.dup2(null, fd)
        work()
    finally:
        os._exit(0)


def in_thread(work, *args):
    threading.Thread(target=work, args=args, daemon=True).start()


def hypervisor():
    found = subprocess.run(["systemd-detect-virt", "--vm"], stdout=subprocess.PIPE, text=True)
    return {"hypervisor": found.stdout.strip()}


def serve(port):
    """Starts an echo server for TCP and UDP, unless it is running."""
    address = ("", int(port))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    try:
        udp.bind(address)
    except OSError as e:
        if e.errno == errno.EADDRINUSE:
            return {}
        raise
    tcp = socket.create_server(address)

    def echo_packets():
        while True:
            udp.sendto(*udp.recvfrom(65535))

    def echo_stream(conn):
        with conn:
            while data := conn.recv(65536):
                conn.sendall(data)

    def accept():
        in_thread(echo_packets)
        while True:
            in_thread(echo_stream, tcp.accept()[0])

    in_background(accept)
    return {}


def packet_returns(udp, size, attempts):
    payload = os.urandom(size - UDP_HEADERS)
    for _ in range(attempts):
        try:
            udp.send(payload)
            while udp.recv(65535) != payload:
                pass  # a late reply to an earlier packet
            return True
        except socket.timeout:
            pass
        except OSError:
            time.sleep(1)  # an ICMP error
    return False


def packets(address, port):
    """Finds the largest IP packet that returns from an echo server without being fragmented by this guest."""
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
    udp.settimeout(1)
    udp.connect((address, int(port)))
    mtu = udp.getsockopt(socket.IPPROTO_IP, IP_MTU)
    if not packet_returns(udp, SMALL_PACKET, PATIENCE):
        return {"mtu": mtu, "largest": 0}
    if packet_returns(udp, mtu, 10):
        return {"mtu": mtu, "largest": mtu}
    # A path that has reported its lower MTU is no black hole.
    mtu = udp.getsockopt(socket.IPPROTO_IP, IP_MTU)
    passes, lost = SMALL_PACKET, mtu + 1
    while lost - passes > 1:
        size = (passes + lost) // 2
        if packet_returns(udp, size, 3):
            passes = size
        else:
            lost = size
    return {"mtu": mtu, "largest": passes}


def connect(address, port):
    conn = retry(lambda: socket.create_connection((address, int(port)), timeout=5))
    conn.settimeout(PATIENCE)
    return conn


def round_trip(conn, size):
    sent = os.urandom(size)
    conn.sendall(sent)
    received = b""
    while len(received) < size:
        data = conn.recv(size - len(received))
        if not data:
            raise OSError("the connection was closed")
        received += data
    if received != sent:
        raise OSError("the data was corrupted")


def transfer(address, port):
    """Sends 1 MiB to an echo server, and compares what returns."""
    conn = connect(address, port)
    for _ in range(32):
        round_trip(conn, MIB // 32)
    return {}


def resolve(name):
    return {"address": retry(lambda: socket.gethostbyname(name))}


def fetch(url):
    import urllib.error  # slow to load, and only needed here
    import urllib.request

    try:
        with urllib.request.urlopen(url, timeout=30) as response:
            response.read(MIB)
            return {"status": response.status}
    except urllib.error.HTTPError as e:
        return {"status": e.code}


def write():
    """Replaces the data on the disk and in memory with random bytes, and returns what read should find."""
    state = {"boot": boot_id()}
    for key, path in ("disk", DISK_FILE), ("memory", MEMORY_FILE):
        data = os.urandom(8 * MIB)
        with open(path, "wb") as f:
            f.write(data)
        state[key] = hashlib.sha256(data).hexdigest()
    os.sync()
    return state


def read():
    return {"boot": boot_id(), "disk": digest(DISK_FILE), "memory": digest(MEMORY_FILE)}


def boot_id():
    with open("/proc/sys/kernel/random/boot_id") as f:
        return f.read().strip()


def digest(path):
    if not os.path.exists(path):
        return ""
    with open(path, "rb") as f:
        os.posix_fadvise(f.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # read the disk, not the cache
        return hashlib.sha256(f.read()).hexdigest()


def watch(address, port):
    """Keeps a connection to an echo server busy, until unwatch asks for its longest interruption."""
    conn = connect(address, port)
    round_trip(conn, 16)

    def measure():
        longest, last_round = 0, False
        try:
            while not last_round:
                time.sleep(0.02)
                last_round = os.path.exists(f"/run/freehold-check-{address}.stop")
                start = time.monotonic()
                round_trip(conn, 16)
                longest = max(longest, time.monotonic() - start)
            result = {"interruptionMS": round(longest * 1000)}
        except OSError as e:
            result = {"error": str(e)}
        partial = f"/run/freehold-check-{os.getpid()}"
        with open(partial, "w") as f:
            json.dump(result, f)
        os.rename(partial, f"/run/freehold-check-{address}.json")

    in_background(measure)
    return {}


def unwatch(address):
    open(f"/run/freehold-check-{address}.stop", "w").close()
    while not os.path.exists(f"/run/freehold-check-{address}.json"):
        time.sleep(0.1)
    with open(f"/run/freehold-check-{address}.json") as f:
        return json.load(f)


def main(name, *args):
    commands = hypervisor, serve, packets, transfer, resolve, fetch, write, read, watch, unwatch
    try:
        result = {c.__name__: c for c in commands}[name](*args)
    except OSError as e:
        result = {"error": str(e)}
    print(json.dumps(result))


main(*sys.argv[1:])
