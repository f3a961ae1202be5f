//! Prevents a pipelining connection from starving the other connections on its thread.

use std::cell::Cell;
use std::net::SocketAddr;

use tokio::task::yield_now;

/// Number of consecutive requests from one connection after which the thread yields. actix-web serves all ready
/// requests without yielding, so thousands of small pipelined requests would delay a new client by seconds.
const MAX_CONSECUTIVE_REQUESTS: u32 = 8;

/// Tracks the last connection served on this thread and its number of consecutive requests.
#[derive(Default)]
pub struct ConnectionYieldBudget {
    last_connection: Cell<Option<SocketAddr>>,
    consecutive_requests: Cell<u32>,
}

impl ConnectionYieldBudget {
    /// Yields to the thread's other tasks if `connection` has reached its limit of consecutive requests.
    pub async fn maybe_yield(&self, connection: Option<SocketAddr>) {
        if connection != self.last_connection.get() {
            self.last_connection.set(connection);
            self.consecutive_requests.set(0);
        }
        self.consecutive_requests.set(self.consecutive_requests.get() + 1);

        if self.consecutive_requests.get() == MAX_CONSECUTIVE_REQUESTS {
            self.consecutive_requests.set(0);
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
    fn yields(future: impl Future<Output = ()>) -> bool {
        let mut future = pin!(future);
        (0..2).all(|_| future.as_mut().now_or_never().is_none())
    }

    #[test]
    fn busy_connection_yields_to_others() {
        let count_yields = |ports: [u16; 2]| {
            let scheduler = ConnectionYieldBudget::default();
            let peer = |i: usize| Some(SocketAddr::from(([127, 0, 0, 1], ports[i % 2])));
            (0..3 * MAX_CONSECUTIVE_REQUESTS as usize).filter(|i| yields(scheduler.maybe_yield(peer(*i)))).count()
        };
        assert_eq!((count_yields([1, 1]), count_yields([1, 2])), (3, 0));
    }
}
