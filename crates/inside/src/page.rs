//! The visualizer's web page, either served over HTTP or exported as a standalone file.

use std::io;

use actix_web::{HttpResponse, web};
use image_cloud_web::{PageAssets, WebPageServer};

use crate::lessons;
use crate::record_simulation::simulate;
use crate::simulation_script::SimulationScript;

const HTML: &str = include_str!("page/page.html");
const STYLE: &str = concat!(include_str!("../../web/src/common.css"), include_str!("page/style.css"));
const SCRIPT: &str = concat!(include_str!("../../web/src/common.js"), include_str!("page/script.js"));

/// Serves the page on loopback until the returned handle is dropped.
///
/// # Errors
/// Fails if no port is available.
pub fn open(port: u16) -> io::Result<WebPageServer> {
    WebPageServer::open(port, PageAssets { html: HTML, style: STYLE, script: SCRIPT }, |api| {
        api.route("/lessons", web::get().to(async || HttpResponse::Ok().json(lessons::all())))
            .route("/run", web::post().to(handle_run));
    })
}

async fn handle_run(script: String) -> HttpResponse {
    match SimulationScript::parse(&script).and_then(simulate) {
        Ok(run) => HttpResponse::Ok().json(run),
        Err(message) => HttpResponse::BadRequest().body(message),
    }
}

/// Renders the page and all lessons as one self-contained HTML document.
///
/// # Errors
/// Fails if the lessons cannot be serialized to JSON.
pub fn render_standalone() -> serde_json::Result<String> {
    // Escape `</`, the only sequence that could close the script element early.
    let lessons = serde_json::to_string(&lessons::all())?.replace("</", "<\\/");
    let style = format!("<style>\n{STYLE}</style>");
    let script = format!(
        "<script id=\"saved\" type=\"application/json\">{lessons}</script>\n<script type=\"module\">\n{SCRIPT}</script>"
    );
    let html = HTML.replace("<link rel=\"stylesheet\" href=\"style.css\">", &style);
    let html = html.replace("<script type=\"module\" src=\"script.js\"></script>\n", "");
    Ok(html.replace("</body>", &format!("{script}\n</body>")))
}

#[cfg(test)]
mod tests {
    #[tokio::test(flavor = "multi_thread")]
    async fn every_route_requires_the_access_code() {
        let page = super::open(0).unwrap();
        testkit::local_pages::assert_routes_require_code(&page.address, include_str!("page.rs")).await;
    }
}
