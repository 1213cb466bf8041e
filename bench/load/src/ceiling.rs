//! An HTTP server with a constant response: the upper bound for single publishes on one thread.
//!
//! It finds the end of each request and stores nothing. The response has the size of a receipt.

use std::io::ErrorKind;
use std::net::TcpListener;

use memchr::memmem::Finder;

use crate::args::Args;
use crate::conn::{Conn, EpollSet, SCRATCH_BYTES};

const RECEIPT: &str = concat!(
    r#"{"id":"k3v7q2m4xw5ta-0-41","topic":"t","partition":0,"offset":41,"#,
    r#""timestamp":"2026-01-01T00:00:00.000000Z","#,
    r#""durability":{"asked":"memory","reached":"memory","replicas":1,"fsynced":0}}"#,
    "\n"
);
const LISTENER: usize = usize::MAX - 1;
const LENGTH_HEADER: &[u8] = b"Content-Length: ";

struct Framer {
    head_end: Finder<'static>,
    length_header: Finder<'static>,
}

impl Framer {
    /// Returns the length of the first request, or `None` if it is incomplete.
    fn request_bytes(&self, data: &[u8]) -> Option<usize> {
        let head = &data[..self.head_end.find(data)? + 4];
        let body_bytes = self.length_header.find(head).map_or(0, |at| {
            let digits = head[at + LENGTH_HEADER.len()..]
                .iter()
                .take_while(|byte| byte.is_ascii_digit());
            digits
                .take(9)
                .fold(0, |value, digit| value * 10 + usize::from(digit - b'0'))
        });
        Some(head.len() + body_bytes).filter(|length| *length <= data.len())
    }
}

/// Serves on `--addr` until the process is terminated.
pub fn run(args: &Args) -> Result<String, String> {
    let addr = args.addr()?;
    let failed = |e| format!("listen on {addr}: {e}");
    let listener = TcpListener::bind(addr).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let mut listener = mio::net::TcpListener::from_std(listener);
    let mut set = EpollSet::new()?;
    set.listen(&mut listener, LISTENER).map_err(failed)?;
    let response = format!(
        "HTTP/1.1 201 Created\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{RECEIPT}",
        RECEIPT.len()
    );
    let framer = Framer {
        head_end: Finder::new(b"\r\n\r\n"),
        length_header: Finder::new(LENGTH_HEADER),
    };
    let mut conns: Vec<Option<Conn>> = Vec::new();
    let (mut scratch, mut events) = (vec![0; SCRATCH_BYTES], Vec::new());
    loop {
        set.wait(1000, &mut events)?;
        for event in &events {
            if event.token == LISTENER {
                loop {
                    match listener.accept() {
                        Ok((stream, _)) => conns.push(Conn::register(stream, &set, conns.len()).ok()),
                        Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                        Err(e) => return Err(failed(e)),
                    }
                }
            } else if let Some(conn) = &mut conns[event.token] {
                let mut requests = 0;
                let received = conn.receive(&mut scratch, |data| {
                    let mut used = 0;
                    while let Some(length) = framer.request_bytes(&data[used..]) {
                        used += length;
                        requests += 1;
                    }
                    Ok(used)
                });
                for _ in 0..requests {
                    conn.out().extend_from_slice(response.as_bytes());
                }
                if received.and_then(|()| conn.flush()).is_err() {
                    conns[event.token] = None;
                }
            }
        }
    }
}
