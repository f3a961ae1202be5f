//! Keeps one connection with many requests from holding up the other connections on its thread.

use std::cell::Cell;
use std::net::SocketAddr;

use tokio::task::yield_now;

/// How many requests of one connection a thread serves in a row before the others have a turn. The library serves all requests that need
/// not wait in one go. A connection may send thousands of small ones at once, and a newcomer would then wait for seconds.
const IN_A_ROW: u32 = 8;

/// The connection whose request came last on this thread, and how many of its requests came in a row.
#[derive(Default)]
pub struct Turns(Cell<(Option<SocketAddr>, u32)>);

impl Turns {
    /// Lets the thread's other work go first, if many requests of this connection were served in a row.
    pub async fn take(&self, connection: Option<SocketAddr>) {
        let (last, in_a_row) = self.0.get();
        let in_a_row = if connection == last { in_a_row + 1 } else { 1 };
        self.0.set((connection, in_a_row % IN_A_ROW));
        if in_a_row == IN_A_ROW {
            // Yield twice: the library may poll a new request twice before it gives the thread back.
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

    /// Whether the thread is given back although the library polls twice.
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
