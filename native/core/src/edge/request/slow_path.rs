//! A complete request that is handed to the Python handlers (the slow path).

use crate::http::Head;

/// A complete request that the fast path does not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Method token.
    pub method: String,
    /// Path as sent.
    pub path: String,
    /// Query as sent.
    pub query: String,
    /// 0 or 1.
    pub minor_version: u8,
    /// Whether the connection stays open afterwards.
    pub keep_alive: bool,
    /// The header fields.
    pub headers: HeaderList,
    /// The body without its framing.
    pub body: Vec<u8>,
    /// Whether it is a pull or ack of a subscription that another node owns. The driver serves it, or
    /// passes it to `Edge::forward_request`.
    pub has_remote_owner: bool,
    /// Whether it is a request of the SQS API.
    pub is_sqs: bool,
}

/// Header fields in order, with names in lower case. They share one buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderList {
    bytes: Vec<u8>,
    /// The positions of each field's name, value and end.
    bounds: Vec<[usize; 3]>,
}

impl HeaderList {
    /// Appends a field.
    pub fn push(&mut self, name: &str, value: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend(name.bytes().map(|byte| byte.to_ascii_lowercase()));
        self.bytes.extend_from_slice(value);
        self.bounds.push([start, start + name.len(), self.bytes.len()]);
    }

    /// Iterates over the names and the values.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        self.bounds.iter().map(|&[name, value, end]| (&self.bytes[name..value], &self.bytes[value..end]))
    }
}

impl<'a> FromIterator<(&'a str, &'a [u8])> for HeaderList {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a [u8])>>(fields: I) -> Self {
        let mut list = Self { bytes: Vec::with_capacity(512), bounds: Vec::with_capacity(12) };
        for (name, value) in fields {
            list.push(name, value);
        }
        list
    }
}

impl Request {
    pub(crate) fn new(head: &Head<'_>, body: &[u8]) -> Self {
        Self {
            method: head.method.as_str().to_owned(),
            path: head.path.to_owned(),
            query: head.query.to_owned(),
            minor_version: head.minor_version,
            keep_alive: head.keep_alive,
            headers: head.headers().collect(),
            body: body.to_vec(),
            has_remote_owner: false,
            is_sqs: false,
        }
    }

    /// Returns the subscription name and verb if the request qualifies for the consumer fast path.
    ///
    /// It must be a keep-alive HTTP/1.1 POST to `/v1/subscriptions/{name}:{verb}` that has no
    /// query, does not come from a browser, and sends and accepts JSON.
    #[must_use]
    pub fn consumer_call(&self) -> Option<(&str, &str)> {
        let (name, verb) = self.path.strip_prefix("/v1/subscriptions/")?.split_once(':')?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_call =
            self.method == "POST" && self.query.is_empty() && self.keep_alive && self.minor_version == 1;
        (is_call
            && name.bytes().all(is_plain)
            && self.headers.iter().all(|(name, value)| is_fast_path_header(name, value)))
        .then_some((name, verb))
    }
}

/// Returns true if this header is compatible with the consumer fast path.
fn is_fast_path_header(name: &[u8], value: &[u8]) -> bool {
    match name {
        b"origin" | b"sec-fetch-site" => false,
        b"content-type" => value == b"application/json",
        b"accept" => value == b"*/*" || value == b"application/json",
        // The slow path warns that these are ignored.
        _ => !(name.starts_with(b"sprawl") || name.starts_with(b"x-sprawl")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_json_posts_use_the_consumer_fast_path() {
        let header = |name: &'static str, value: &'static str| (name, value.as_bytes());
        let plain = Request {
            method: "POST".to_owned(),
            path: "/v1/subscriptions/a.b-c_1:ack".to_owned(),
            query: String::new(),
            minor_version: 1,
            keep_alive: true,
            headers: HeaderList::from_iter([
                header("host", "h"),
                header("content-type", "application/json"),
                header("accept", "*/*"),
            ]),
            body: Vec::new(),
            has_remote_owner: false,
            is_sqs: false,
        };
        assert_eq!(plain.consumer_call(), Some(("a.b-c_1", "ack")));
        let with = |change: &dyn Fn(&mut Request)| {
            let mut other = plain.clone();
            change(&mut other);
            assert_eq!(other.consumer_call(), None, "{other:?}");
        };
        with(&|other| other.method = "GET".to_owned());
        with(&|other| other.query = "a=1".to_owned());
        with(&|other| other.keep_alive = false);
        with(&|other| other.minor_version = 0);
        for path in ["/v1/subscriptions/a", "/v1/subscriptions/%61:ack", "/v1/topics/a:ack", "/"] {
            with(&|other| other.path = path.to_owned());
        }
        for (name, value) in [
            ("origin", "http://h"),
            ("sec-fetch-site", "same-origin"),
            ("accept", "text/event-stream"),
            ("content-type", "text/plain"),
        ] {
            with(&|other| other.headers.push(name, value.as_bytes()));
        }
    }
}
