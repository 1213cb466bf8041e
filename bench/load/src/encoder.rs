//! Encodes numbered messages, individually or as a Sprawl binary batch.

use crate::message::{Form, Message};
use crate::record_batch::Template;
use crate::unit::{post, wall_ms};

/// Writes `batch` messages at once.
pub struct Encoder {
    /// Before each message, or before the batch.
    pub prefix: Vec<u8>,
    pub suffix: &'static [u8],
    pub template: Option<Template>,
    pub batch: usize,
    pub form: Form,
}

impl Encoder {
    /// Creates an encoder that POSTs each binary batch to `path`.
    pub fn posts(host: &str, path: &str, batch: usize, form: &Form) -> Self {
        let template = Template::new(batch, form.size, wall_ms());
        let mut prefix = post(host, path, "application/x-sprawl-batch", template.bytes());
        prefix.truncate(prefix.len() - template.bytes().len());
        Self {
            prefix,
            suffix: b"",
            template: Some(template),
            batch,
            form: form.clone(),
        }
    }

    /// Appends messages numbered from `first` on.
    pub fn push(&mut self, first: Message, out: &mut Vec<u8>) {
        if let Some(template) = &mut self.template {
            out.extend_from_slice(&self.prefix);
            out.extend_from_slice(template.fill(&self.form, first));
            return;
        }
        for index in 0..self.batch as u64 {
            out.extend_from_slice(&self.prefix);
            self.form.push(
                Message {
                    sequence: first.sequence + index,
                    ..first
                },
                out,
            );
            out.extend_from_slice(self.suffix);
        }
    }
}
