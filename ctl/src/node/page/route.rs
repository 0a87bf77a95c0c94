//! Which requests are the page's, and the head of their answers. Pure.

pub(super) const JSON: &str = "application/json";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Nothing but the node's own files, no inline code, and no way from a string to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";

/// Path, type and content.
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/page/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/page/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/page/main.js", SCRIPT, include_str!("assets/main.js")),
    ("/page/dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("/page/words.js", SCRIPT, include_str!("assets/words.js")),
    ("/page/cluster.js", SCRIPT, include_str!("assets/cluster.js")),
    ("/page/curves.js", SCRIPT, include_str!("assets/curves.js")),
    ("/page/lists.js", SCRIPT, include_str!("assets/lists.js")),
];

/// A request for a part of the page.
#[derive(Debug, PartialEq, Eq)]
pub struct Asked {
    pub(super) target: Target,
    head_only: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    File {
        kind: &'static str,
        content: &'static str,
    },
    Now,
    /// Of the volume with this id, or of all.
    History(Option<String>),
}

impl Asked {
    /// `None` unless the bytes are a whole request for a part of the page.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut request = httparse::Request::new(&mut headers);
        if !request.parse(bytes).ok()?.is_complete() || !matches!(request.method?, "GET" | "HEAD") {
            return None;
        }
        let target = match request.path?.split('?').next()? {
            "/page/now" => Target::Now,
            "/page/history" => Target::History(None),
            path => match FILES.iter().find(|(known, ..)| *known == path) {
                Some(&(_, kind, content)) => Target::File { kind, content },
                None => Target::History(Some(path.strip_prefix("/page/history/")?.into())),
            },
        };
        Some(Self { target, head_only: request.method == Some("HEAD") })
    }

    pub(super) fn answer(&self, status: &str, kind: &str, body: &str) -> String {
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
             Content-Security-Policy: {POLICY}\r\nX-Content-Type-Options: nosniff\r\n\
             Cross-Origin-Resource-Policy: same-origin\r\nReferrer-Policy: no-referrer\r\nConnection: close\r\n\r\n{}",
            body.len(),
            if self.head_only { "" } else { body }
        )
    }

    pub(super) fn refusal(&self, status: &str, text: &str) -> String {
        self.answer(status, JSON, &serde_json::json!({"error": text}).to_string())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn asked(line: &str) -> Option<Asked> {
        Asked::parse(format!("{line} HTTP/1.1\r\nHost: n1\r\n\r\n").as_bytes())
    }

    #[test]
    fn only_whole_requests_for_its_own_paths_are_the_pages() {
        assert_eq!(asked("GET /page/now?x=1").unwrap().target, Target::Now);
        assert_eq!(asked("GET /page/history/ab").unwrap().target, Target::History(Some("ab".into())));
        for other in
            ["GET /services", "GET /metrics", "OPTIONS /", "POST /page/now", "GET /page/../node.toml"]
        {
            assert_eq!(asked(other), None, "{other}");
        }
        assert_eq!(Asked::parse(b"GET / HTTP/1.1\r\nHost"), None);
        let head = asked("HEAD /").unwrap().answer("200 OK", JSON, "four");
        assert!(head.contains("Content-Length: 4\r\n") && head.ends_with("\r\n\r\n"), "{head}");
    }

    #[test]
    fn no_file_names_an_outside_address() {
        for (path, _, content) in FILES {
            assert!(!content.replace("http://www.w3.org/2000/svg", "").contains("://"), "{path}");
        }
    }

    proptest! {
        #[test]
        fn nothing_of_a_request_comes_back(path in "/page/history/zq\\PC{0,40}") {
            if let Some(asked) = asked(&format!("GET {path}")) {
                prop_assert!(!asked.refusal("404 Not Found", "no").contains("zq"));
            }
        }
    }
}
