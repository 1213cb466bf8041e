//! Decides which node serves a request (`destination`), and forwards it there (`forward`).

pub(super) mod destination;
pub(super) mod direct_pull;
pub(super) mod forward;
mod leadership_check;
pub(super) mod publish;
pub(super) mod read_barrier;
pub(super) mod subscription;
