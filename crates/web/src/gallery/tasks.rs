//! Runs the gallery's long actions, and tells the page how far each has come.

use std::collections::BTreeMap;

use actix_web::Error;
use actix_web::error::ErrorInternalServerError;
use actix_web::web::{Data, Json, Query};
use image_cloud_sharing::{ShareEvent, ShareEventFn};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::GalleryAppState;

#[derive(Default)]
pub struct RunningTasks(Mutex<BTreeMap<u64, Progress>>);

#[derive(Clone, Copy, Default, Serialize)]
pub struct Progress {
    /// An action has several steps, and each counts from zero.
    done: usize,
    total: usize,
    is_waiting: bool,
}

#[derive(Clone, Copy, Deserialize)]
pub struct TaskUrlQuery {
    /// A number that the page has chosen.
    #[serde(default)]
    task: u64,
}

/// Runs `work` to its end, even if the page is closed meanwhile.
pub async fn run_task<T: 'static>(
    gallery: Data<GalleryAppState>,
    TaskUrlQuery { task }: TaskUrlQuery,
    work: impl AsyncFnOnce(&Data<GalleryAppState>, &ShareEventFn<'_>) -> Result<T, Error> + 'static,
) -> Result<Json<T>, Error> {
    let running = actix_web::rt::spawn(async move {
        let tasks = &gallery.tasks.0;
        let note_progress = |event: ShareEvent<'_>| {
            let progress = match event {
                ShareEvent::Progress { done, total } => Progress { done, total, is_waiting: false },
                ShareEvent::Waiting => Progress { is_waiting: true, ..Progress::default() },
                _ => return,
            };
            tasks.lock().insert(task, progress);
        };
        let result = work(&gallery, &note_progress).await;
        tasks.lock().remove(&task);
        result
    });
    running.await.map_err(ErrorInternalServerError)?.map(Json)
}

pub async fn progress(gallery: Data<GalleryAppState>, Query(query): Query<TaskUrlQuery>) -> Json<Progress> {
    Json(gallery.tasks.0.lock().get(&query.task).copied().unwrap_or_default())
}
