//! Entry points for the driver. Start at `receive`, which takes a client's bytes and calls
//! `access_check` for access checks and `dispatch` for each complete request.

pub(super) mod access_check;
mod dispatch;
mod receive;
mod upstream_events;
