//! Checks the `Host` header on a node without authentication, to prevent DNS rebinding.
//!
//! A web page can point its own DNS name at a node, and its requests then pass the origin check. So
//! the node accepts only hosts that no public DNS record controls, and those that it is configured with.

use super::cors::Origins;
use crate::http::{Head, Known};
use crate::problem::{Code, Problem};

/// Which requests of a connection must have an allowed `Host`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostCheck {
    /// Every request. A page's GET to its own origin has no `Origin` header.
    All,
    /// Only requests with an `Origin` header, so that programs can use any name.
    WithOrigin,
}

/// Host name patterns. A leading `*` matches any prefix.
#[derive(Debug, Default)]
pub struct AllowedHosts(pub Vec<String>);

impl AllowedHosts {
    /// Rejects a request whose `Host` is not allowed, unless its origin is in `origins`.
    pub(crate) fn check(&self, head: &Head<'_>, check: HostCheck, origins: &Origins) -> Result<(), Problem> {
        let (host, origin) = (head.get(Known::Host).unwrap_or_default(), head.get(Known::Origin));
        let is_exempt = check == HostCheck::WithOrigin && origin.is_none();
        if is_exempt || self.contains(host) || origins.find(origin).is_some() {
            return Ok(());
        }
        let name: String = String::from_utf8_lossy(host_name(host)).chars().take(253).collect();
        let detail = format!(
            "this node has no authentication, so it rejects the unknown host name {name} to prevent DNS \
             rebinding; add the name to -httpHosts"
        );
        Err(Problem::new(Code::ForeignOrigin, detail))
    }

    fn contains(&self, host: &[u8]) -> bool {
        // An IPv6 address is cut at its first colon, which leaves a name without dots.
        let name = host_name(host);
        let Some(dot) = name.iter().rposition(|byte| *byte == b'.') else { return true };
        // Browsers parse a host whose last label is a number as an IPv4 address.
        name[dot + 1..].iter().all(u8::is_ascii_digit) || self.0.iter().any(|pattern| matches(pattern, name))
    }
}

/// Returns a `Host` value without its port and final dot.
fn host_name(host: &[u8]) -> &[u8] {
    let name = host.split(|byte| *byte == b':').next().unwrap_or_default();
    name.strip_suffix(b".").unwrap_or(name)
}

fn matches(pattern: &str, name: &[u8]) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => {
            name[name.len().saturating_sub(suffix.len())..].eq_ignore_ascii_case(suffix.as_bytes())
        }
        None => name.eq_ignore_ascii_case(pattern.as_bytes()),
    }
}
