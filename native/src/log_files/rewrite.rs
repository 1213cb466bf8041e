//! Writes edited copies of extents to a new log file.
use super::os_error;
use super::reader::ExtentReader;
use super::writer::FileWriter;
use crate::errors::to_py;
use crate::slice::View;
use pyo3::prelude::*;
use sprawl_core::disk::Corruption;
use sprawl_core::disk::extent::{Extent, ExtentKind, Span, SpanKind};
use sprawl_core::disk::rewrite::{Change, Edit, Edited, ExtentBuilder, Piece, apply_edits};
use std::io::{Error, Result};
use std::path::PathBuf;

/// The first positions of the replaced extents, the new extents, and the change in pruned bytes.
type PyRewritten = (Vec<u64>, Vec<Vec<u8>>, i64);

#[pymethods]
impl ExtentReader {
    #[pyo3(signature = (
        target, bounds, *, clean=Vec::new(), prune=Vec::new(), refill=Vec::new(), overwrite=Vec::new(),
        copy_all=false, allow_loss=false
    ))]
    #[allow(clippy::too_many_arguments)] // Keyword arguments.
    fn rewrite(
        &self,
        py: Python<'_>,
        target: (PathBuf, u64, u64),
        bounds: Vec<u64>,
        clean: Vec<(u64, u64)>,
        prune: Vec<(u64, u64)>,
        refill: Vec<(u64, View)>,
        overwrite: Vec<(u64, View)>,
        copy_all: bool,
        allow_loss: bool,
    ) -> PyResult<PyRewritten> {
        let covered = |lsn: u64, data: &View| lsn..lsn + data.len() as u64;
        let mut edits: Vec<_> = (clean.iter().map(|&(start, end)| (start..end, Change::Clean)))
            .chain(prune.iter().map(|&(start, end)| (start..end, Change::Prune)))
            .chain(refill.iter().map(|(lsn, data)| (covered(*lsn, data), Change::Refill(data))))
            .chain(overwrite.iter().map(|(lsn, data)| (covered(*lsn, data), Change::Overwrite(data))))
            .filter(|(range, _)| !range.is_empty())
            .map(|(range, change)| Edit { range, change })
            .collect();
        let rewritten = py.detach(|| {
            edits.sort_unstable_by_key(|edit| edit.range.start);
            assert!(
                edits.array_windows().all(|[one, next]| one.range.end <= next.range.start),
                "edits overlap"
            );
            let mut edited = Vec::new();
            for extent in &self.extents {
                let one = apply_edits(extent, &edits, &bounds).map_err(Failure::Corrupt)?;
                edited.extend((one.is_changed || copy_all).then_some((extent, one)));
            }
            self.write_edited(&target, &bounds, &edited, allow_loss)
        });
        rewritten.map_err(|failure| match failure {
            Failure::Io(error) => os_error(error),
            Failure::Corrupt(corruption) => to_py(corruption.into()),
        })
    }
}

enum Failure {
    Io(Error),
    Corrupt(Corruption),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Io(error)
    }
}

impl ExtentReader {
    fn write_edited(
        &self,
        (path, number, salt): &(PathBuf, u64, u64),
        bounds: &[u64],
        edited: &[(&Extent, Edited<'_>)],
        allow_loss: bool,
    ) -> std::result::Result<PyRewritten, Failure> {
        let file = FileWriter::open(path, ExtentKind::Rewrite, *number, *salt)?;
        let mut output = Output { file, builder: ExtentBuilder::default(), end_lsn: 0, values: Vec::new() };
        for (extent, one) in edited {
            let mut rest = &one.pieces[..];
            for (lsn, offset, span) in extent.located_spans() {
                let pieces;
                (pieces, rest) =
                    rest.split_at(rest.partition_point(|piece| piece.lsn < lsn + u64::from(span.length)));
                // Splitting a span with an unconfirmed hash would lose its other entries. A repair
                // keeps the hash instead, which matches again once all entries are restored.
                let is_partly_overwritten = allow_loss
                    && pieces.iter().all(|piece| piece.span.kind.has_data())
                    && pieces.iter().any(|piece| piece.data.is_some())
                    && pieces.iter().any(|piece| piece.data.is_none());
                let stale = if is_partly_overwritten {
                    self.load_stale_span(extent, lsn, offset, span)?
                } else {
                    None
                };
                let Some(mut data) = stale else {
                    self.write_pieces(&mut output, pieces, bounds, allow_loss)?;
                    continue;
                };
                for (at, new) in pieces.iter().filter_map(|piece| Some((piece.lsn - lsn, piece.data?))) {
                    data[at as usize..][..new.len()].copy_from_slice(new);
                }
                output.push(lsn, span, &data)?;
            }
        }
        output.end_extent()?;
        let replaced = edited.iter().map(|(extent, _)| extent.lsn).collect();
        Ok((replaced, output.values, edited.iter().map(|(_, one)| one.pruned_bytes).sum()))
    }

    fn write_pieces(
        &self,
        output: &mut Output,
        pieces: &[Piece<'_>],
        bounds: &[u64],
        allow_loss: bool,
    ) -> std::result::Result<(), Failure> {
        let mut copied = Vec::new();
        for piece in pieces {
            if bounds.contains(&piece.lsn) {
                output.end_extent()?;
            }
            if let Some(data) = piece.data {
                output.push(piece.lsn, piece.span, data)?;
                continue;
            }
            copied.clear();
            let mut lsn = piece.lsn;
            for span in self.load_span(lsn, piece.span, &mut copied)? {
                if span.kind != piece.span.kind && !allow_loss {
                    // The error may be transient, and the rewrite would release the only copy.
                    let reason = format!("log position {lsn} cannot be read");
                    return Err(Failure::Corrupt(Corruption { reason }));
                }
                output.push(lsn, span, if span.kind == SpanKind::Lost { &[] } else { &copied })?;
                lsn += u64::from(span.length);
            }
        }
        Ok(())
    }
}

/// The new file, the extent being built, and the headers of the finished ones.
struct Output {
    file: FileWriter,
    builder: ExtentBuilder,
    end_lsn: u64,
    values: Vec<Vec<u8>>,
}

impl Output {
    fn push(&mut self, lsn: u64, span: Span, data: &[u8]) -> Result<()> {
        if lsn != self.end_lsn || self.builder.is_full(span.kind) {
            self.end_extent()?;
        }
        self.builder.push(lsn, span, data);
        self.end_lsn = lsn + u64::from(span.length);
        Ok(())
    }

    fn end_extent(&mut self) -> Result<()> {
        let (lsn, spans) = (self.builder.lsn, std::mem::take(&mut self.builder.spans));
        if spans.is_empty() {
            return Ok(());
        }
        let extent = if self.builder.data.is_empty() {
            Extent { kind: ExtentKind::Marker, salt: 0, file: 0, offset: 0, lsn, spans }
        } else {
            let extent = self.file.next_extent(lsn, spans);
            self.file.write(&extent, &[&self.builder.data], false)?;
            self.file.advance(&extent);
            extent
        };
        self.builder.data.clear();
        self.values.push(extent.encode());
        Ok(())
    }
}
