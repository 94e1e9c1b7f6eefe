//! Pages without a frame, their addresses and forms.

use axum::http::header::{CONTENT_TYPE, HeaderName};
use maud::{DOCTYPE, Markup, html};

pub type Html = ([(HeaderName, &'static str); 1], String);

pub fn document(title: &str, body: &Markup) -> Html {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " – quorate" }
                link rel="stylesheet" href="style.css";
                script src="page.js" defer {}
            }
            (body)
        }
    };
    ([(CONTENT_TYPE, "text/html; charset=utf-8")], page.into_string())
}

/// A page for those who may see no other.
pub fn alone(title: &str, more: &str) -> Html {
    document(title, &html! { body { main id="content" { div.alone.stack { h1 { (title) } p { (more) } } } } })
}

/// Leads to another page, which the browser then opens from here.
pub fn onward(page: &str) -> Html {
    refreshed(&format!("0; url={page}"), &html! { a href=(page) { "Open the dashboard" } })
}

/// Of a server that has no pages yet. The browser looks again automatically.
pub fn starting() -> Html {
    refreshed("2", &html! { h1 { "quorate is starting" } p { "This page is read again every two seconds." } })
}

/// A page without style and script, and with this instruction to the browser.
fn refreshed(refresh: &str, contents: &Markup) -> Html {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta charset="utf-8"; meta http-equiv="refresh" content=(refresh); title { "quorate" } }
            body { (contents) }
        }
    };
    ([(CONTENT_TYPE, "text/html; charset=utf-8")], page.into_string())
}

/// The parameters of an address, or the fields of a form.
#[derive(Clone, Debug, Default)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub fn parse(text: &[u8]) -> Self {
        Self(form_urlencoded::parse(text).into_owned().collect())
    }

    /// The value of a field; `None` if it is absent or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
    }

    /// All values of a field that may be repeated.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    }

    /// The same with another value for one of them, as a link on the same page.
    pub fn link_with(&self, name: &str, value: &str) -> String {
        let others = self.0.iter().filter(|(known, value)| known != name && !value.is_empty());
        let mut query = form_urlencoded::Serializer::for_suffix("?".to_owned(), 1);
        query.extend_pairs(others).append_pair(name, value);
        query.finish()
    }
}

/// A link to a page with one parameter.
pub fn link(page: &str, name: &str, value: &str) -> String {
    let begin = format!("{page}?");
    let end = begin.len();
    form_urlencoded::Serializer::for_suffix(begin, end).append_pair(name, value).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_stay_texts() {
        assert_eq!(link("snapshot", "name", "a&b=c d"), "snapshot?name=a%26b%3Dc+d");
        let given = Parameters::parse(b"name=a%26b&sort=&held=on&name=c");
        assert_eq!((given.get("name"), given.get("sort"), given.get("x")), (Some("a&b"), None, None));
        assert_eq!(given.link_with("held", "off"), "?name=a%26b&name=c&held=off");
    }
}
