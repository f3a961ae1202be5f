//! Prevents a pipelining connection from starving the other connections on its thread.

use std::cell::Cell;
use std::net::SocketAddr;

use tokio::task::yield_now;

/// Number of consecutive requests from one connection after which the thread yields. actix-web serves all ready
/// requests without yielding, so thousands of small pipelined requests would delay a new client by seconds.
const IN_A_ROW: u32 = 8;

/// Tracks the last connection served on this thread and its number of consecutive requests.
#[derive(Default)]
pub struct Turns(Cell<(Option<SocketAddr>, u32)>);

impl Turns {
    /// Yields to the thread's other tasks if `connection` has reached its limit of consecutive requests.
    pub async fn take(&self, connection: Option<SocketAddr>) {
        let (last, in_a_row) = self.0.get();
        let in_a_row = if connection == last { in_a_row + 1 } else { 1 };
        self.0.set((connection, in_a_row % IN_A_ROW));
        if in_a_row == IN_A_ROW {
            // Yield twice, because actix-web may poll a new request twice before returning to the runtime.
            yield_now().await;
            yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    /// Whether the future is still pending after the two polls that actix-web may perform.
    fn waits(turn: impl Future<Output = ()>) -> bool {
        let mut turn = pin!(turn);
        (0..2).all(|_| turn.as_mut().now_or_never().is_none())
    }

    #[test]
    fn many_requests_in_a_row_of_one_connection_let_the_others_go_first() {
        let waited = |ports: [u16; 2]| {
            let turns = Turns::default();
            let from = |number: usize| Some(SocketAddr::from(([127, 0, 0, 1], ports[number % 2])));
            (0..3 * IN_A_ROW as usize).filter(|number| waits(turns.take(from(*number)))).count()
        };
        assert_eq!((waited([1, 1]), waited([1, 2])), (3, 0));
    }
}
