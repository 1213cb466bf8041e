//! Entry points for the driver. Start at `receive`, which takes a client's bytes and calls
//! `guard` for access checks and `dispatch` for each complete request.

mod dispatch;
mod guard;
mod receive;
mod upstream_events;
