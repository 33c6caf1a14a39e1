//! Compose's output formats: tables, the common subset of Go templates, and YAML. Pure.

use flocker_api::ApiError;
use serde_json::Value;

use super::files::text;
use super::usage;

/// Keys that Compose prints before the others, in this order.
const FIRST_KEYS: [&str; 4] = ["name", "services", "type", "context"];

pub(super) fn lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

/// A line for each row. After `table` there is a header, and tabs separate aligned columns.
pub(super) fn template(template: &str, rows: &[Value]) -> Result<String, ApiError> {
    let table = template.strip_prefix("table");
    let template =
        table.unwrap_or(template).trim_matches(' ').replace("\\t", "\t").replace("\\n", "\n");
    let all = table.map(|_| None).into_iter().chain(rows.iter().map(Some));
    let all = all.map(|row| expand(&template, row)).collect::<Result<Vec<_>, _>>()?;
    Ok(lines(&if table.is_some() { aligned(&all) } else { all }))
}

/// Without a row, the header.
fn expand(mut rest: &str, row: Option<&Value>) -> Result<String, ApiError> {
    let mut line = String::new();
    while let Some((before, after)) = rest.split_once("{{") {
        let (action, after) =
            after.split_once("}}").ok_or_else(|| usage("--format lacks a '}}'"))?;
        let value = evaluate(&Vec::from_iter(action.split_whitespace()), row).ok_or_else(|| {
            usage(format!("'{action}' is not supported in --format"))
                .hint("use the fields of '--format json', .Label \"NAME\", json, lower and upper")
        })?;
        line += before;
        line += &value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        rest = after;
    }
    Ok(line + rest)
}

fn evaluate(words: &[&str], row: Option<&Value>) -> Option<Value> {
    Some(match (words, row) {
        ([.., field], None) => header(field.trim_matches(['.', '"'])).into(),
        (["json", rest @ ..] | [rest @ .., "|", "json"], _) => {
            evaluate(rest, row)?.to_string().into()
        }
        (["lower", rest @ ..], _) => evaluate(rest, row)?.as_str()?.to_lowercase().into(),
        (["upper", rest @ ..], _) => evaluate(rest, row)?.as_str()?.to_uppercase().into(),
        ([".Label", name], Some(row)) => {
            let prefix = format!("{}=", name.trim_matches('"'));
            let mut labels = text(&row["Labels"]).split(',');
            labels.find_map(|label| label.strip_prefix(&prefix)).unwrap_or_default().into()
        }
        (["."], Some(row)) => row.clone(),
        ([field], Some(row)) => row.get(field.strip_prefix('.')?)?.clone(),
        _ => return None,
    })
}

fn header(field: &str) -> String {
    let name = match field {
        "ID" => "container id",
        "ImageID" => "image id",
        "RunningFor" => "created",
        "CreatedAt" => "created at",
        "ConfigFiles" => "config files",
        "ContainerName" => "container",
        field => field,
    };
    name.to_uppercase()
}

fn aligned(lines: &[String]) -> Vec<String> {
    let mut widths = Vec::new();
    for (index, cell) in lines.iter().flat_map(|line| line.split('\t').enumerate()) {
        widths.resize(widths.len().max(index + 1), 10);
        widths[index] = (cell.chars().count() + 3).max(widths[index]);
    }
    let pad = |line: &String| {
        let cells = line.split('\t').zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        cells.collect::<String>().trim_end().to_owned()
    };
    lines.iter().map(pad).collect()
}

/// An age, as in `Up 5 minutes`.
pub(super) fn age(millis: u64) -> String {
    match millis / 1000 {
        0 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        seconds @ 2..60 => format!("{seconds} seconds"),
        60..120 => "About a minute".to_owned(),
        seconds @ 120..3600 => format!("{} minutes", seconds / 60),
        3600..7200 => "About an hour".to_owned(),
        seconds @ 7200..172_800 => format!("{} hours", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// The lines of a value in block style.
pub(super) fn yaml(value: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let mut fields = Vec::from_iter(fields);
            fields.sort_by_key(|(key, _)| {
                FIRST_KEYS.iter().take_while(|first| *first != key).count()
            });
            for (key, value) in fields {
                let is_block =
                    value.get(0).is_some() || value.as_object().is_some_and(|own| !own.is_empty());
                if is_block {
                    lines.push(format!("{}:", scalar(key)));
                    lines.extend(yaml(value).iter().map(|line| format!("  {line}")));
                } else {
                    lines.push(format!("{}: {}", scalar(key), yaml(value).concat()));
                }
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, line) in items.iter().flat_map(|item| yaml(item).into_iter().enumerate()) {
                lines.push(format!("{} {line}", if index == 0 { '-' } else { ' ' }));
            }
        }
        Value::String(text) => lines.push(scalar(text)),
        other => lines.push(other.to_string()),
    }
    lines
}

/// Quotes text that a YAML reader could take for anything else.
fn scalar(text: &str) -> String {
    const WORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_numeric = text.trim_start_matches('-').starts_with(|first: char| first.is_ascii_digit())
        && (text.contains(' ')
            || text.chars().all(|c| c.is_ascii_hexdigit() || "xoTZ_.:+-".contains(c)));
    let is_plain = text
        .trim_start_matches('-')
        .starts_with(|c: char| c.is_ascii_alphanumeric() || "/_$".contains(c))
        && text.chars().all(|c| c.is_ascii_graphic() || c == ' ')
        && !(text.contains(": ") || text.contains(" #") || text.ends_with([':', ' ']))
        && !(is_numeric || WORDS.contains(&&*text.to_lowercase()));
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}
