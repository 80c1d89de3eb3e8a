//! Words of command lines: as Compose splits them, and as systemd and the shell read them back unchanged.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Width at which a command line of a unit is continued.
const WIDTH: usize = 110;

/// Splits a text as Compose does, without a shell. Returns the words, and an operator at which it has stopped.
/// Returns `None` if a quote is not closed.
pub fn split(text: &str) -> Option<(Vec<String>, Option<char>)> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let (mut closer, mut operator) = (None, None);
    let mut all = text.chars();
    while let Some(character) = all.next() {
        match (closer, character) {
            (None, ' ' | '\t' | '\r' | '\n') => {
                words.extend(word.take());
                continue;
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The number of a descriptor belongs to its operator.
                word.take_if(|word| {
                    character == '>' && word.starts_with(|it: char| it.is_ascii_digit())
                });
                operator = Some(character);
                break;
            }
            _ => {}
        }
        let word = word.get_or_insert_default();
        match (closer, character) {
            (None, '"' | '\'') => closer = Some(character),
            (Some('"'), '"') | (Some('\''), '\'') => closer = None,
            (None | Some('"' | '`' | ')'), '\\') => word.push(all.next()?),
            _ => {
                closer = match (closer, character) {
                    (None, '`') => Some('`'),
                    (None, '(') if word.ends_with('$') => Some(')'),
                    _ => closer.filter(|closer| *closer != character),
                };
                word.push(character);
            }
        }
    }
    words.extend(word);
    closer.is_none().then_some((words, operator))
}

/// Returns a text as one word of `ExecStart=`.
pub fn word(text: &str) -> String {
    word_after("", text)
}

/// The same after a start whose specifiers count.
pub fn word_after(start: &str, text: &str) -> String {
    if text.chars().all(is_plain) && (start, text) != ("", "") {
        return format!("{start}{text}");
    }
    let mut word = format!("\"{start}");
    for character in text.chars() {
        match character {
            '$' | '%' => word.extend([character; 2]),
            '"' | '\\' => word.extend(['\\', character]),
            '\n' => word.push_str("\\n"),
            _ if character == ' '
                || character.is_ascii_graphic()
                || character.is_alphanumeric() =>
            {
                word.push(character);
            }
            _ => {
                for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                    _ = write!(word, "\\x{byte:02x}");
                }
            }
        }
    }
    word + "\""
}

fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.,:/=@+".contains(character)
}

/// Joins such words, and continues long lines. A flag stays with its value.
pub fn line(words: &[String]) -> String {
    let (mut text, mut width) = (String::new(), 0);
    for (at, word) in words.iter().enumerate() {
        let is_flag = word.starts_with('-');
        let value = words.get(at + 1).filter(|_| is_flag).map_or(0, String::len);
        let follows_flag =
            at > 0 && words[at - 1].starts_with('-') && !is_flag && word.len() < 1_000;
        if at > 0 && !follows_flag && width + word.len() + value > WIDTH {
            text.push_str(" \\\n ");
            width = 0;
        }
        text.extend([if at > 0 { " " } else { "" }, word]);
        width += word.len() + 1;
    }
    text
}

/// Returns a text as one word of `HealthCheck=exec:`. That is one line for the shell, whose `%` has no escape.
pub fn check_word(text: &str) -> String {
    if text.chars().all(is_plain) && !text.is_empty() {
        text.to_owned()
    } else if text.contains(char::is_control) {
        format!("\"$(echo {} | base64 -d)\"", STANDARD.encode(text))
    } else {
        base::shell::quoted(text).replace('%', "%''")
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use base::docker::run_line::{DOCKER, RunLine};

    #[test]
    fn text_is_split_without_a_shell() {
        let of = |text| split(text).map(|(words, operator)| (words.join("|"), operator));
        assert_eq!(
            of("a  'b \\c'\"d\\\"\"\n'' e\\ f $(g h)"),
            Some(("a|b \\cd\"||e f|$(g h)".into(), None))
        );
        assert_eq!(of("a 'b;' && c"), Some(("a|b;".into(), Some('&'))));
        assert_eq!(of("a \"b"), None);
    }

    proptest! {
        #[test]
        fn written_line_is_read_back(texts in vec("[ -~\né]{0,40}", 0..9)) {
            let values: Vec<_> = texts.iter().map(|text| word(text)).collect();
            let flags = values.iter().flat_map(|value| ["-e", value, "--rm"]);
            let all = [DOCKER, "run", "--net=a"].into_iter().chain(flags).chain(["db:1"]);
            let text = line(&all.map(str::to_owned).chain(values.clone()).collect::<Vec<_>>());

            let run = RunLine::parse(&text).unwrap();
            prop_assert_eq!((run.network(), run.image), (Some("a"), "db:1"));
            prop_assert_eq!(&run.values(&["-e"]).collect::<Vec<_>>(), &values);
            prop_assert_eq!(&run.arguments, &values);
            prop_assert_eq!(&run.with_image("db:1"), &text);
        }
    }
}
