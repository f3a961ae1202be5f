//! What a page shows beside the nodes: a lesson, and the button with which its reader goes on. The lesson waits for that button.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::Notify;

/// The text of the last button. By this text the page knows that the program ends after it.
pub const END: &str = "End";

/// The state that a lesson and the page share. Clones are the same board.
#[derive(Clone, Debug, Default)]
pub struct Board(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    shown: Mutex<Shown>,
    pressed: Notify,
}

/// What is on the board, in the form that the page gets.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Shown {
    /// The lesson; none on other pages.
    pub lesson: Option<Value>,
    /// The text of the button that goes on; `None` while the lesson does not wait.
    pub go_on: Option<&'static str>,
}

impl Board {
    /// Shows a lesson as it is now.
    pub fn show(&self, lesson: &impl Serialize) {
        self.change(|shown| shown.lesson = serde_json::to_value(lesson).ok());
    }

    /// Shows a button with this text, and waits until the reader presses it.
    pub async fn wait(&self, button: &'static str) {
        self.change(|shown| shown.go_on = Some(button));
        self.0.pressed.notified().await;
    }

    /// Presses the button, if there is one. Further clicks on it do nothing.
    pub fn press(&self) {
        self.change(|shown| {
            if shown.go_on.take().is_some() {
                self.0.pressed.notify_one();
            }
        });
    }

    pub fn shown(&self) -> Shown {
        self.0.shown.lock().clone()
    }

    fn change(&self, change: impl FnOnce(&mut Shown)) {
        change(&mut self.0.shown.lock());
    }
}
