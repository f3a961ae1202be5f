//! The gallery's static files.

use crate::PageAssets;

pub const PAGE: PageAssets = PageAssets {
    html: include_str!("page/page.html"),
    style: concat!(
        include_str!("../common.css"),
        include_str!("../../../base/assets/viewer.css"),
        include_str!("page/style.css")
    ),
    script: include_str!("page/script.js"),
};

/// The ES modules that the script imports, by path.
pub const MODULES: &[(&str, &str)] = &[
    ("/common.js", concat!(include_str!("../common.js"), "export { call, element };\n")),
    ("/viewer.js", include_str!("../../../base/assets/viewer.js")),
    ("/access.js", include_str!("page/access.js")),
    ("/actions.js", include_str!("page/actions.js")),
    ("/albums.js", include_str!("page/albums.js")),
    ("/api.js", include_str!("page/api.js")),
    ("/controls.js", include_str!("page/controls.js")),
    ("/details.js", include_str!("page/details.js")),
    ("/dialog.js", include_str!("page/dialog.js")),
    ("/ending.js", include_str!("page/ending.js")),
    ("/grid.js", include_str!("page/grid.js")),
    ("/inbox.js", include_str!("page/inbox.js")),
    ("/people.js", include_str!("page/people.js")),
    ("/photo_viewer.js", include_str!("page/photo_viewer.js")),
    ("/selection.js", include_str!("page/selection.js")),
    ("/share_dialog.js", include_str!("page/share_dialog.js")),
    ("/store.js", include_str!("page/store.js")),
    ("/text.js", include_str!("page/text.js")),
    ("/thumbnails.js", include_str!("page/thumbnails.js")),
    ("/upload.js", include_str!("page/upload.js")),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_served() {
        for source in MODULES.iter().map(|(_, source)| *source).chain([PAGE.script]) {
            for (path, _) in source.split(" from '.").skip(1).filter_map(|rest| rest.split_once('\'')) {
                assert!(MODULES.iter().any(|(served, _)| *served == path), "{path} is not served");
            }
        }
    }
}
