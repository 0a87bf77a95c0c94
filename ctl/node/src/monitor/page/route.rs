//! Maps URL paths to the resources of the web page, and gives the headers of their responses. Pure.

use std::sync::Arc;

use crate::monitor::response::{HttpResponse, JSON};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The content security policy: only the node's own files, no inline code, and no conversion of strings to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";

const HEADERS: &[(&str, &str)] = &[
    ("Content-Security-Policy", POLICY),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Referrer-Policy", "no-referrer"),
];

/// Path, type and content.
const FILES: [(&str, &str, &str); 11] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/page/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/page/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/page/main.js", SCRIPT, include_str!("assets/main.js")),
    ("/page/dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("/page/words.js", SCRIPT, include_str!("assets/words.js")),
    ("/page/cluster.js", SCRIPT, include_str!("assets/cluster.js")),
    ("/page/curves.js", SCRIPT, include_str!("assets/curves.js")),
    ("/page/lists.js", SCRIPT, include_str!("assets/lists.js")),
    ("/page/recovery.js", SCRIPT, include_str!("assets/recovery.js")),
    ("/page/mirrors.js", SCRIPT, include_str!("assets/mirrors.js")),
];

/// A resource of the web page that a URL path names.
#[derive(Debug, PartialEq, Eq)]
pub enum PagePart {
    /// A static file.
    File {
        /// The file's content type.
        kind: &'static str,
        /// The file's content.
        content: &'static str,
    },
    /// The latest cluster status.
    Now,
    /// The load history of the volume with this id, or of all volumes.
    History(Option<String>),
}

impl PagePart {
    /// The page's resource at a URL path; `None` if the path does not belong to the page.
    pub(crate) fn of(path: &str) -> Option<Self> {
        Some(match path {
            "/page/now" => Self::Now,
            "/page/history" => Self::History(None),
            _ => match FILES.iter().find(|(known, ..)| *known == path) {
                Some(&(_, kind, content)) => Self::File { kind, content },
                None => Self::History(Some(path.strip_prefix("/page/history/")?.into())),
            },
        })
    }
}

pub(super) fn answer(status: &'static str, kind: &'static str, body: Arc<str>) -> HttpResponse {
    HttpResponse { status, kind, headers: HEADERS, body }
}

pub(super) fn refusal(status: &'static str, text: &'static str) -> HttpResponse {
    answer(status, JSON, serde_json::json!({"error": text}).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_file_names_an_outside_address() {
        for (path, _, content) in FILES {
            assert!(!content.replace("http://www.w3.org/2000/svg", "").contains("://"), "{path}");
        }
    }
}
