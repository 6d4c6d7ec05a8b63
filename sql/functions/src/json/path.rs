//! Paths into JSON: `$.a."b c"[0][#-1]`, the pointer `/a/0`, a plain key, or an index.

use datafusion::common::{Result, ScalarValue, exec_datafusion_err};

/// Steps of a path, at most. No document that can be read nests deeper.
const MAX_STEPS: usize = 256;

/// The keys and indexes that a path consists of. A negative index counts from the end.
pub(crate) fn steps(path: &ScalarValue) -> Result<Vec<ScalarValue>> {
    let Some(Some(text)) = path.try_as_str() else { return Ok(vec![path.clone()]) };
    let steps = match text.split_at_checked(1) {
        Some(("$", rest)) => dotted(rest),
        Some(("/", rest)) => Some(rest.split('/').map(|key| key.replace("~1", "/").replace("~0", "~").into()).collect()),
        _ if text.is_empty() => Some(Vec::new()),
        _ => Some(vec![text.into()]),
    };
    steps.filter(|steps| steps.len() <= MAX_STEPS).ok_or_else(|| {
        exec_datafusion_err!("the JSON path '{text:.100}' cannot be read. Paths look like $.a.\"b c\"[0][#-1], without wildcards")
    })
}

fn dotted(mut rest: &str) -> Option<Vec<ScalarValue>> {
    let mut steps = Vec::new();
    while !rest.is_empty() {
        let (step, after) = if let Some(quoted) = rest.strip_prefix(".\"") {
            quoted.split_once('"').filter(|(key, _)| !key.contains('\\')).map(|(key, after)| (key.into(), after))?
        } else if let Some(quoted) = rest.strip_prefix("[\"") {
            quoted.split_once("\"]").filter(|(key, _)| !key.contains('\\')).map(|(key, after)| (key.into(), after))?
        } else if let Some(plain) = rest.strip_prefix('.') {
            let (key, after) = plain.split_at(plain.find(['.', '[']).unwrap_or(plain.len()));
            (!key.is_empty() && !key.starts_with('*')).then(|| (key.into(), after))?
        } else {
            let (index, after) = rest.strip_prefix('[')?.split_once(']')?;
            let index = index.strip_prefix('#').filter(|from_end| from_end.starts_with('-')).unwrap_or(index);
            (index.parse::<i64>().ok()?.into(), after)
        };
        steps.push(step);
        rest = after;
    }
    Some(steps)
}
