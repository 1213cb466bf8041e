//! Non-blocking connections with output queues, and their epoll set.
//!
//! Polling is edge-triggered. A short read means that the socket is drained (epoll(7)), which saves
//! a second `read` call per response.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

/// Bytes of the read buffer that all connections share.
pub const SCRATCH_BYTES: usize = 1 << 18;

pub struct Conn {
    stream: TcpStream,
    /// Bytes read but not yet consumed by the parser.
    rest: Vec<u8>,
    out: Vec<u8>,
    written: usize,
    /// The socket buffer is full; wait for a writable event.
    is_blocked: bool,
}

impl Conn {
    /// Connects, blocking until done, and registers the socket under `token`.
    pub fn open(addr: SocketAddr, set: &EpollSet, token: usize) -> Result<Self, String> {
        let connect = || {
            let stream = std::net::TcpStream::connect_timeout(&addr, Duration::from_secs(5))?;
            stream.set_nonblocking(true)?;
            Self::register(TcpStream::from_std(stream), set, token)
        };
        connect().map_err(|e| format!("connect {addr}: {e}"))
    }

    /// Registers a connected socket under `token`.
    pub fn register(mut stream: TcpStream, set: &EpollSet, token: usize) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        set.poll
            .registry()
            .register(&mut stream, Token(token), interest)?;
        Ok(Self {
            stream,
            rest: Vec::new(),
            out: Vec::new(),
            written: 0,
            is_blocked: false,
        })
    }

    /// The queue of bytes to send; call `flush` after adding to it.
    pub fn out(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Bytes queued and not yet taken by the kernel.
    pub fn queued(&self) -> usize {
        self.out.len() - self.written
    }

    /// Writes as much queued output as the socket accepts.
    pub fn flush(&mut self) -> Result<(), String> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(count) => self.written += count,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.is_blocked = true;
                    if self.written > 1 << 20 {
                        self.out.drain(..self.written);
                        self.written = 0;
                    }
                    return Ok(());
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(format!("write: {e}")),
            }
        }
        self.out.clear();
        self.written = 0;
        self.is_blocked = false;
        Ok(())
    }

    /// Returns true if output is waiting for a writable event.
    pub fn wants_write(&self) -> bool {
        self.is_blocked
    }

    /// Reads until the socket is drained. `parse` gets all pending bytes and returns how many it
    /// used.
    pub fn receive(
        &mut self,
        scratch: &mut [u8],
        mut parse: impl FnMut(&[u8]) -> Result<usize, String>,
    ) -> Result<(), String> {
        loop {
            let count = match self.stream.read(scratch) {
                Ok(0) => return Err("the server closed the connection".to_owned()),
                Ok(count) => count,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(format!("read: {e}")),
            };
            if self.rest.is_empty() {
                let used = parse(&scratch[..count])?;
                self.rest.extend_from_slice(&scratch[used..count]);
            } else {
                self.rest.extend_from_slice(&scratch[..count]);
                let used = parse(&self.rest)?;
                self.rest.drain(..used);
            }
            if count < scratch.len() {
                return Ok(());
            }
        }
    }
}

/// One epoll set and its event buffer.
pub struct EpollSet {
    poll: Poll,
    events: Events,
}

/// A readiness event for the connection registered under `token`.
#[derive(Clone, Copy)]
pub struct Event {
    pub token: usize,
    pub is_readable: bool,
    pub is_writable: bool,
}

impl EpollSet {
    pub fn new() -> Result<Self, String> {
        let poll = Poll::new().map_err(|e| format!("epoll: {e}"))?;
        Ok(Self {
            poll,
            events: Events::with_capacity(1024),
        })
    }

    /// Registers a listening socket under `token`.
    pub fn listen(&self, listener: &mut TcpListener, token: usize) -> io::Result<()> {
        self.poll
            .registry()
            .register(listener, Token(token), Interest::READABLE)
    }

    /// Waits up to `timeout_ms` (0 polls) and replaces `events` with the ready events.
    pub fn wait(&mut self, timeout_ms: u64, events: &mut Vec<Event>) -> Result<(), String> {
        events.clear();
        match self
            .poll
            .poll(&mut self.events, Some(Duration::from_millis(timeout_ms)))
        {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::Interrupted => return Ok(()),
            Err(e) => return Err(format!("epoll: {e}")),
        }
        events.extend(self.events.iter().map(|event| Event {
            token: event.token().0,
            is_readable: event.is_readable() || event.is_read_closed() || event.is_error(),
            is_writable: event.is_writable(),
        }));
        Ok(())
    }
}
