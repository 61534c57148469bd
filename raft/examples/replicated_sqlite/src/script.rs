//! Splits a client's text into statements and classifies them.
//!
//! The classification depends on the text alone. SQLite's own classification depends on the schema:
//! it calls `DROP TRIGGER IF EXISTS` read-only while there is no such trigger, and cannot classify
//! a `SELECT` from a missing table. This module is not a safety boundary: `policy` checks
//! everything that SQLite compiles, and queries run on a read-only connection.

/// The statements of one text. They run in one transaction, so `BEGIN` and `COMMIT` are left out.
pub struct Script<'a> {
    pub statements: Vec<Statement<'a>>,
}

pub struct Statement<'a> {
    pub sql: &'a str,
    /// The first word, in upper case.
    pub keyword: String,
    pub kind: Kind,
}

#[derive(PartialEq, Debug)]
pub enum Kind {
    Read,
    Write,
    /// `PRAGMA foreign_keys = …`, which lasts until the end of the text.
    ForeignKeys(bool),
    /// `PRAGMA writable_schema = …`, with which a dump loads the contents of virtual tables.
    WritableSchema(bool),
    /// The row that a dump inserts into `sqlite_schema` for a virtual table.
    VirtualTable {
        name: String,
        definition: String,
    },
}

impl<'a> Script<'a> {
    /// Returns the reason for the rejection if `text` cannot run, whatever the database holds.
    pub fn parse(text: &'a [u8]) -> Result<Self, String> {
        let text = str::from_utf8(text).map_err(|_| "the text is not valid UTF-8")?;
        if text.contains('\0') {
            return Err("the text contains a NUL character: write char(0) instead".into());
        }
        let mut rest = text.trim_start_matches('\u{feff}');
        let mut statements = Vec::new();
        let mut in_transaction = false;
        while let Some((sql, tokens)) = next_statement(&mut rest) {
            let keyword = tokens[0].to_ascii_uppercase();
            let is_begin = keyword == "BEGIN";
            if is_begin || keyword == "COMMIT" || keyword == "END" {
                let begin_keywords = "TRANSACTION DEFERRED IMMEDIATE EXCLUSIVE";
                if !tokens[1..].iter().all(|token| is_one_of(token, begin_keywords)) {
                    return Err(rejection(sql, "syntax error: is a semicolon missing?"));
                }
                if is_begin == in_transaction {
                    return Err(rejection(sql, UNPAIRED_REASON));
                }
                in_transaction = is_begin;
            } else if !starts_with(&tokens, "CREATE TABLE IF NOT EXISTS sqlite_sequence") {
                // Dumps may contain the skipped statement. SQLite creates that table by itself.
                let kind = classify(&keyword, &tokens).map_err(|reason| rejection(sql, reason))?;
                statements.push(Statement { sql, keyword, kind });
            }
        }
        if in_transaction {
            return Err(UNPAIRED_REASON.into());
        }
        if let [statement] = &statements[..]
            && statement.kind == Kind::ForeignKeys(false)
        {
            let reason = "the setting ends with the text: send it with the statements that need it";
            return Err(rejection(statement.sql, reason));
        }
        let script = Self { statements };
        let explain = script.statements.iter().find(|statement| statement.keyword == "EXPLAIN");
        if let Some(explain) = explain.filter(|_| !script.is_read_only()) {
            let reason = "EXPLAIN differs between replicas: use it in a text that only reads";
            return Err(rejection(explain.sql, reason));
        }
        Ok(script)
    }

    pub fn is_read_only(&self) -> bool {
        let is_write = |kind: &Kind| matches!(kind, Kind::Write | Kind::VirtualTable { .. });
        !self.statements.iter().any(|statement| is_write(&statement.kind))
    }
}

const UNPAIRED_REASON: &str =
    "BEGIN and COMMIT must be paired: send a whole transaction in one text";

/// A message that names the statement and the reason.
pub fn rejection(sql: &str, reason: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 60;
    let sql_prefix: String = sql.chars().take(SHOWN_CHARS_MAX).collect();
    let ellipsis = if sql_prefix.len() < sql.len() { "…" } else { "" };
    // RAISE can compute a reason of any length, and every replica stores it.
    format!("{reason:.1000} (in `{}{ellipsis}`)", sql_prefix.replace('\n', " "))
}

fn classify(keyword: &str, tokens: &[&str]) -> Result<Kind, &'static str> {
    match keyword {
        "SELECT" | "VALUES" | "EXPLAIN" | "SAVEPOINT" | "RELEASE" => Ok(Kind::Read),
        "ROLLBACK" if tokens.iter().any(|token| is_one_of(token, "TO")) => Ok(Kind::Read),
        "ROLLBACK" => Err("the text ends its transaction with ROLLBACK, so nothing was applied"),
        "WITH" => Ok(classify_with(tokens)),
        "PRAGMA" => classify_pragma(tokens),
        "INSERT" => Ok(dumped_virtual_table(tokens).unwrap_or(Kind::Write)),
        "REPLACE" | "UPDATE" | "DELETE" | "CREATE" | "DROP" | "ALTER" | "ANALYZE" | "REINDEX" => {
            Ok(Kind::Write)
        }
        "ATTACH" | "DETACH" => Err("only the main database is replicated"),
        "VACUUM" => Err("VACUUM cannot run in a transaction, and every text is one"),
        _ => Err("syntax error: no statement starts with this word"),
    }
}

/// The verb of a `WITH` statement follows the closing parenthesis of its last table expression.
fn classify_with(tokens: &[&str]) -> Kind {
    let mut depth = 0;
    for pair in tokens.windows(2) {
        depth += i64::from(pair[0] == "(") - i64::from(pair[0] == ")");
        if depth == 0 && pair[0] == ")" && !is_one_of(pair[1], "AS ,") {
            return match is_one_of(pair[1], "INSERT REPLACE UPDATE DELETE") {
                true => Kind::Write,
                false => Kind::Read,
            };
        }
    }
    Kind::Read
}

fn classify_pragma(tokens: &[&str]) -> Result<Kind, &'static str> {
    let ([_, _, ".", name, "=" | "(", value, ..] | [_, name, "=" | "(", value, ..]) = tokens else {
        return Ok(Kind::Read);
    };
    let is_enabled = match unquote(value) {
        value if is_one_of(&value, "ON TRUE YES 1") => Ok(true),
        value if is_one_of(&value, "OFF FALSE NO 0") => Ok(false),
        _ => Err("the value must be ON or OFF"),
    };
    match unquote(name).to_ascii_lowercase().as_str() {
        "foreign_keys" => is_enabled.map(Kind::ForeignKeys),
        "writable_schema" => is_enabled.map(Kind::WritableSchema),
        "user_version" | "application_id" => Ok(Kind::Write),
        _ => Ok(Kind::Read),
    }
}

fn dumped_virtual_table(tokens: &[&str]) -> Option<Kind> {
    let [_, _, table, columns @ .., _, ",", _, ",", "0", ",", sql, ")"] = tokens else {
        return None;
    };
    let expected_tokens = "( type , name , tbl_name , rootpage , sql ) VALUES ( 'table' ,";
    if !is_one_of(table, "sqlite_schema sqlite_master") || !starts_with(columns, expected_tokens) {
        return None;
    }
    let sql = unquote(sql);
    let (definition, tokens) = next_statement(&mut sql.as_str())?;
    let is_plain =
        starts_with(&tokens, "CREATE VIRTUAL TABLE") && is_one_of(tokens.get(4)?, "USING");
    is_plain.then(|| Kind::VirtualTable { name: unquote(tokens[3]), definition: definition.into() })
}

/// Whether `token` is among the space-separated `words`, in any case.
pub fn is_one_of(token: &str, words: &str) -> bool {
    let mut words = words.split_ascii_whitespace();
    words.any(|word| word.eq_ignore_ascii_case(token))
}

fn starts_with(tokens: &[&str], words: &str) -> bool {
    let mut tokens = tokens.iter();
    let mut words = words.split(' ');
    words.all(|word| tokens.next().is_some_and(|token| is_one_of(token, word)))
}

fn unquote(token: &str) -> String {
    for (open, close) in [("'", "'"), ("\"", "\""), ("`", "`"), ("[", "]")] {
        if let Some(inner) = token.strip_prefix(open).and_then(|t| t.strip_suffix(close)) {
            return inner.replace(&close.repeat(2), close);
        }
    }
    token.into()
}

/// Takes the next non-empty statement from `rest`, and returns its text and its tokens.
fn next_statement<'a>(rest: &mut &'a str) -> Option<(&'a str, Vec<&'a str>)> {
    let (mut statement_start, mut statement_length, mut tokens) = (*rest, 0, Vec::new());
    while !rest.is_empty() {
        if tokens.is_empty() {
            statement_start = rest;
        }
        let token;
        (token, *rest) = rest.split_at(token_length(rest));
        if token.trim_ascii().is_empty() || token.starts_with("--") || token.starts_with("/*") {
            continue;
        }
        if token != ";" || is_in_trigger(&tokens) {
            tokens.push(token);
            statement_length = statement_start.len() - rest.len();
        } else if !tokens.is_empty() {
            break;
        }
    }
    (!tokens.is_empty()).then(|| (&statement_start[..statement_length], tokens))
}

/// The body of a trigger contains semicolons, and ends with `; END`.
fn is_in_trigger(tokens: &[&str]) -> bool {
    let prefixes = "EXPLAIN QUERY PLAN CREATE TEMP TEMPORARY";
    let object = tokens.iter().find(|token| !is_one_of(token, prefixes));
    object.is_some_and(|object| is_one_of(object, "TRIGGER"))
        && !matches!(tokens, [.., ";", last] if is_one_of(last, "END"))
}

/// Length of the word, quoted text, comment or single character with which `text` starts.
fn token_length(text: &str) -> usize {
    let length_through = |from: usize, end: &str| {
        let position = text[from..].find(end);
        position.map_or(text.len(), |offset| from + offset + end.len())
    };
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii();
    match text.as_bytes() {
        [b'-', b'-', ..] => length_through(2, "\n"),
        [b'/', b'*', ..] => length_through(2, "*/"),
        [b'[', ..] => length_through(1, "]"),
        [b'\'' | b'"' | b'`', ..] => {
            let quote = &text[..1];
            let mut length = length_through(1, quote);
            // A doubled quote stands for itself.
            while text[length..].starts_with(quote) {
                length = length_through(length + 1, quote);
            }
            length
        }
        _ => text.find(|c| !is_word(c)).unwrap_or(text.len()).max(1),
    }
}
