//! Loopback ports and addresses that no concurrent test uses, in this process or in another.
//!
//! A test can therefore choose an address before its server starts, and can restart the server at
//! that address. Programs that do not use this module are unaware of the reservations.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpSocket;

/// By default, Linux assigns only higher ports to outgoing connections and to listeners on port 0.
const PORTS: Range<u32> = 22_000..32_000;

/// Reserves a free port on 127.0.0.1 until the process exits.
pub fn free_port() -> u16 {
    loop {
        let port = reserve("port", PORTS) as u16;
        if probe(Ipv4Addr::LOCALHOST, port).is_some() {
            return port;
        }
    }
}

/// Reserves `N` free ports on 127.0.0.1 until the process exits.
pub fn free_ports<const N: usize>() -> [u16; N] {
    [(); N].map(|()| free_port())
}

/// Returns `N` distinct, free `HOST:PORT` addresses in a new [`Subnet`].
pub fn free_addresses<const N: usize>() -> [String; N] {
    let host = Subnet::reserve().host(1);
    // All sockets are bound before any is closed, so the ports are distinct.
    let sockets = [(); N].map(|()| probe(host, 0).expect("a free port"));
    sockets.map(|socket| socket.local_addr().expect("the socket is bound").to_string())
}

/// Binds a socket without listening. A process that another thread is starting briefly inherits the
/// socket, and an inherited listener would prevent the server from binding the port.
fn probe(host: Ipv4Addr, port: u16) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a socket option");
    socket.bind((host, port).into()).ok().map(|()| socket)
}

/// A /24 network in 127.0.0.0/8, in which a test can use fixed ports.
#[derive(Clone, Copy)]
pub struct Subnet(u8, u8);

impl Subnet {
    /// Returns the next subnet of this process. The subnets repeat after 256 calls.
    pub fn reserve() -> Self {
        static NETWORK: LazyLock<u32> = LazyLock::new(|| reserve("network", 1..252));
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // The offset avoids servers that a killed test process has left in the same network.
        let subnet = std::process::id() + NEXT.fetch_add(1, Ordering::Relaxed);
        Self(*NETWORK as u8, subnet as u8)
    }

    /// Returns the IP address that ends in `index` modulo 256.
    pub fn host(self, index: u64) -> Ipv4Addr {
        Ipv4Addr::new(127, self.0, self.1, index as u8)
    }
}

/// Reserves a number by binding an abstract Unix socket. Like a port, its name is unique in the
/// network namespace, and the kernel releases it when the process exits.
fn reserve(kind: &str, range: Range<u32>) -> u32 {
    let first = range.start + std::process::id() % (range.end - range.start);
    let reserved = (first..range.end).chain(range.start..first).find(|number| {
        let name = SocketAddr::from_abstract_name(format!("lockkeeper-test-{kind}-{number}"));
        name.and_then(|name| UnixDatagram::bind_addr(&name)).map(std::mem::forget).is_ok()
    });
    reserved.unwrap_or_else(|| panic!("cannot reserve a loopback {kind}"))
}
