//! Checks histories that were recorded by Jepsen or by the test harness of another store. It uses the same search
//! as the simulator ([`crate::linearizability`]).
//!
//! A history is a sequence of maps, either one per line or enclosed in one vector. It may be in EDN or JSON, which
//! is detected from the first key:
//!
//! ```text
//! {:process 0 :type :invoke :f :write :value 3}
//! {:process 1 :type :invoke :f :read  :value nil}
//! {:process 0 :type :ok     :f :write :value 3}
//! {:process 1 :type :ok     :f :read  :value 3}
//! ```
//!
//! The events are interpreted as follows:
//!
//! - `:ok` means that the operation took effect between its `:invoke` and this event. `:fail` means that it
//!   certainly did not take effect.
//! - `:info`, or a missing completion, means that the outcome is unknown. The operation may take effect at any time
//!   after its `:invoke`, or never. Reads with an unknown outcome are ignored.
//! - The value of a write is taken from its `:invoke`, and the value of a read from its `:ok`.
//! - A number and the string of its digits are the same value. In the map model, an absent key equals `""`.
//! - Events of the process `:nemesis` are skipped, and so are unknown fields.
//!
//! If a history fails, the report shows its shortest failing prefix. Every prefix of a linearizable history is
//! linearizable, provided that operations still in flight at its end count as unknown. So a binary search finds the
//! first response that cannot be explained.

use crate::edn::{BadInput, Form, Reader, Syntax};
use crate::linearizability::{Operation, Verdict, check_texts};
use crate::model::{Action, Texts, Value};
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

/// The data type that the store under test claims to implement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// A register, or one register per `:key`, which is initially nil.
    /// It supports `:read`, `:write 3` and `:cas [3 4]`.
    Register,
    /// A map of strings with `:get`, `:put` and `:append`.
    /// An event has either `:key` and `:value`, or `:value ["key" "value"]`.
    Map,
}

/// The object that an operation accesses. Numeric keys sort numerically, and before strings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The single register of a history without keys.
    Only,
    Number(i64),
    Text(String),
}

impl Key {
    fn new(text: String) -> Self {
        text.parse().map_or(Self::Text(text), Self::Number)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Only => write!(f, "the register"),
            Self::Number(number) => write!(f, "key {number}"),
            Self::Text(text) => write!(f, "key {text:?}"),
        }
    }
}

/// A value as it appears in the file. `None` is nil.
type Content = Option<String>;

/// The request of an operation.
#[derive(Clone, Debug)]
enum Call {
    Read,
    Write(Content),
    Cas(Content, Content),
    Append(String),
}

/// The outcome of an operation.
#[derive(Clone, Debug)]
enum Outcome {
    /// The operation succeeded. For a read, this holds the value that it returned.
    Ok(Content),
    Failed,
    Unknown,
}

/// The position of an event in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EventPosition {
    /// The event's zero-based index, which the search uses as its timestamp.
    event: u64,
    /// The event's line in the file.
    line: usize,
}

/// One operation: its invocation and, if it has one, its completion.
#[derive(Clone, Debug)]
struct RecordedOperation {
    process: i64,
    /// The operation's name, from the `:f` field.
    f: String,
    call: Call,
    called: EventPosition,
    completed: Option<(EventPosition, Outcome)>,
}

impl RecordedOperation {
    /// The outcome as it is known in the prefix that ends with the event `last`.
    fn outcome(&self, last: u64) -> &Outcome {
        let known = self.completed.as_ref().filter(|(at, _)| at.event <= last);
        known.map_or(&Outcome::Unknown, |(_, outcome)| outcome)
    }

    /// The position of the operation's `:ok`, if that is in the prefix that ends with the event `last`.
    fn answered(&self, last: u64) -> Option<EventPosition> {
        match (self.outcome(last), &self.completed) {
            (Outcome::Ok(_), Some((at, _))) => Some(*at),
            _ => None,
        }
    }

    /// Converts the operation for the search. Returns `None` if it failed or is a read with an unknown outcome,
    /// because those don't constrain the order.
    fn operation(&self, last: u64, texts: &mut Texts) -> Option<Operation> {
        let mut number = |content: &Content| -> Value { content.as_ref().map(|text| texts.number(text)) };
        let action = match (&self.call, self.outcome(last)) {
            (_, Outcome::Failed) | (Call::Read, Outcome::Unknown) => return None,
            (Call::Read, Outcome::Ok(seen)) => Action::Read(number(seen)),
            (Call::Write(new), _) => Action::Write(number(new)),
            (Call::Cas(expected, new), _) => Action::Cas { expected: number(expected), new: number(new) },
            (Call::Append(piece), _) => Action::Append(texts.number(piece)),
        };
        let answered = self.answered(last).map(|at| at.event);
        // Reports take the process from `RecordedOperation`, so the search does not need to know the client.
        Some(Operation { client: 0, called: self.called.event, answered, action })
    }

    /// Describes the operation as it is known after the event `last`.
    fn describe(&self, last: u64) -> String {
        let show = |content: &Content| content.clone().map_or("nil".to_owned(), |text| format!("{text:?}"));
        let arguments = match &self.call {
            Call::Read => String::new(),
            Call::Write(new) => format!(" {}", show(new)),
            Call::Cas(expected, new) => format!(" {} to {}", show(expected), show(new)),
            Call::Append(piece) => format!(" {piece:?}"),
        };
        let from = self.called.line;
        let (to, result) = match (self.outcome(last), &self.completed) {
            (Outcome::Ok(seen), Some((at, _))) if matches!(self.call, Call::Read) => {
                (at.line.to_string(), format!("saw {}", show(seen)))
            }
            (Outcome::Ok(_), Some((at, _))) => (at.line.to_string(), "ok".to_owned()),
            _ => ("?".to_owned(), "unknown".to_owned()),
        };
        format!("lines {from} to {to}: process {} {}{arguments}, {result}", self.process, self.f)
    }
}

/// A parsed history, with its operations grouped by key.
#[derive(Clone, Debug)]
pub struct History {
    keys: BTreeMap<Key, Vec<RecordedOperation>>,
}

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// Every key is linearizable.
    Linearizable,
    /// A key is not linearizable. The text names the first such key and the operations around the violation.
    NotLinearizable(String),
    /// No violation was found, but the search ran out of time or memory for some keys, which the text describes.
    Unknown(String),
}

/// The number of search steps between two checks of the time and memory limits.
const STEPS_BETWEEN_LIMIT_CHECKS: u64 = 20_000;

/// The memory limit for the search of one key, in 64-bit words. It equals 1 GiB.
const MEMO_WORDS_MAX: usize = 1 << 27;

/// The maximum number of operations that a report shows from a failing prefix.
const SHOWN_MAX: usize = 24;

impl History {
    /// Parses a history.
    ///
    /// # Errors
    /// Returns the first line that is invalid, along with what was expected there.
    pub fn read(text: &str, model: Model) -> Result<Self, BadInput> {
        let mut reader = Reader::new(text, syntax_of(text));
        let is_vector = reader.skip('[')?;
        let mut recorder = Recorder { model, events: 0, calls: Vec::new(), open: BTreeMap::new() };
        loop {
            if is_vector && reader.skip(']')? {
                match reader.next_form()? {
                    None => return recorder.finish(),
                    Some((line, form)) => {
                        let detail = format!("expected nothing after the vector of operations, found {form}");
                        return Err(BadInput::new(line, detail));
                    }
                }
            }
            match reader.next_form()? {
                Some((line, form)) => recorder.record(line, &form)?,
                None if is_vector => {
                    let line = text.lines().count().max(1);
                    return Err(BadInput::new(line, "expected ']' after the last operation"));
                }
                None => return recorder.finish(),
            }
        }
    }

    /// Returns a line with the numbers of operations, keys and unknown outcomes.
    pub fn summary(&self) -> String {
        let all = || self.keys.values().flatten();
        let unknown = all().filter(|recorded| matches!(recorded.outcome(u64::MAX), Outcome::Unknown)).count();
        let count = all().count();
        let keys = self.keys.len();
        format!("operations: {count}, keys: {keys}, unknown outcomes: {unknown}")
    }

    /// Checks the history within roughly the time `limit`. Each key gets an equal share of the time that remains
    /// when its turn comes.
    pub fn judge(&self, limit: Duration) -> Judgement {
        let started = Instant::now();
        let mut undecided = Vec::new();
        for (at, (key, calls)) in self.keys.iter().enumerate() {
            let elapsed = started.elapsed();
            let keys_left = u32::try_from(self.keys.len() - at).unwrap_or(u32::MAX);
            let deadline = elapsed + limit.saturating_sub(elapsed) / keys_left;
            match verdict(calls, u64::MAX, &|| started.elapsed() < deadline) {
                Verdict::Linearizable => {}
                Verdict::Unknown => undecided.push(format!("{key} ({} operations)", calls.len())),
                Verdict::NotLinearizable { .. } => {
                    let explained = explain(calls, &|| started.elapsed() < limit);
                    return Judgement::NotLinearizable(format!("{key}: {explained}"));
                }
            }
        }

        if undecided.is_empty() {
            return Judgement::Linearizable;
        }
        let count = undecided.len();
        let keys = self.keys.len();
        undecided.truncate(8);
        let first = undecided.join(", ");
        Judgement::Unknown(format!("no verdict on {count} of {keys} in the time and memory given: {first}"))
    }
}

/// Detects the syntax. A history is JSON if the first key of its first map is a string.
fn syntax_of(text: &str) -> Syntax {
    let trim = |text: &'_ str| text.trim_start_matches(['\u{feff}', ' ', '\t', '\r', '\n']).to_owned();
    // Only the beginning is needed, and it is cheap to copy.
    let beginning = trim(&text.chars().take(4096).collect::<String>());
    let first = trim(beginning.trim_prefix('['));
    match first.strip_prefix('{') {
        Some(inside) if trim(inside).starts_with('"') => Syntax::Json,
        _ => Syntax::Edn,
    }
}

/// Checks the prefix that ends with the event `last`. Gives up when `has_time` returns false or the memory limit is
/// reached.
fn verdict(calls: &[RecordedOperation], last: u64, has_time: &dyn Fn() -> bool) -> Verdict {
    let mut texts = Texts::default();
    let until = calls.iter().filter(|recorded| recorded.called.event <= last);
    let operations: Vec<_> = until.filter_map(|recorded| recorded.operation(last, &mut texts)).collect();
    check_texts(&operations, texts, STEPS_BETWEEN_LIMIT_CHECKS, &mut |words| {
        words < MEMO_WORDS_MAX && has_time()
    })
}

/// Finds the shortest failing prefix of a history that is known to fail, and describes it.
fn explain(calls: &[RecordedOperation], has_time: &dyn Fn() -> bool) -> String {
    let mut answers: Vec<EventPosition> =
        calls.iter().filter_map(|recorded| recorded.answered(u64::MAX)).collect();
    answers.sort_unstable();
    assert!(!answers.is_empty(), "a history of {} unanswered operations cannot fail", calls.len());

    // Binary search over the responses. `high` only moves to a prefix that is known to fail, so an undecided prefix
    // can make the result longer than necessary, but never wrong.
    let mut low = 0;
    let mut high = answers.len() - 1;
    let mut is_shortest = true;
    while low < high {
        let middle = low + (high - low) / 2;
        match verdict(calls, answers[middle].event, has_time) {
            Verdict::NotLinearizable { .. } => high = middle,
            Verdict::Linearizable => low = middle + 1,
            Verdict::Unknown => {
                is_shortest = false;
                low = middle + 1;
            }
        }
    }
    describe(calls, answers[high], is_shortest)
}

/// Describes the failing prefix that ends with the response `unexplained`.
fn describe(calls: &[RecordedOperation], unexplained: EventPosition, is_shortest: bool) -> String {
    let last = unexplained.event;
    let mut prefix: Vec<&RecordedOperation> =
        calls.iter().filter(|recorded| recorded.called.event <= last).collect();
    let count = prefix.len();
    let all = calls.len();
    let line = unexplained.line;

    // Leave out failed operations and unanswered reads, because they explain nothing.
    prefix.retain(|recorded| recorded.operation(last, &mut Texts::default()).is_some());
    // Sort by each operation's latest event, so that the unexplained one comes last and survives the truncation.
    prefix.sort_by_key(|recorded| recorded.answered(last).unwrap_or(recorded.called));
    let left_out = prefix.len().saturating_sub(SHOWN_MAX);
    let mut shown = prefix.split_off(left_out);
    shown.sort_by_key(|recorded| recorded.called);

    let which = if is_shortest { "the shortest failing prefix" } else { "a failing prefix" };
    let mut text = format!("no order of its operations explains line {line}\n");
    text.push_str(&format!("{which} ends there, with {count} of {all} operations:"));
    if left_out > 0 {
        text.push_str(&format!("\n  ({left_out} earlier ones)"));
    }
    for recorded in shown {
        let mark = if recorded.answered(last) == Some(unexplained) { "  <-- not explained" } else { "" };
        text.push_str(&format!("\n  {}{mark}", recorded.describe(last)));
    }
    text
}

/// Pairs each invocation with its completion while a history is parsed.
struct Recorder {
    model: Model,
    events: u64,
    calls: Vec<(Key, RecordedOperation)>,
    /// For each process, the index in `calls` of the operation that it has in flight.
    open: BTreeMap<i64, usize>,
}

impl Recorder {
    fn record(&mut self, line: usize, form: &Form) -> Result<(), BadInput> {
        let bad = |expected: String| BadInput::new(line, expected);
        if !matches!(form, Form::Map(_)) {
            let example = "{:process 0 :type :invoke :f :read :value nil}";
            return Err(bad(format!("expected an operation such as {example}, found {form}")));
        }
        let process = field(form, "process", line)?;
        if process.name() == Some("nemesis") {
            return Ok(());
        }
        let number = process.name().and_then(|name| name.parse().ok());
        let process: i64 =
            number.ok_or_else(|| bad(format!("expected a number as :process, found {process}")))?;
        let kind = field(form, "type", line)?;
        let f = field(form, "f", line)?;
        let f = f.name().ok_or_else(|| bad(format!("expected a name as :f, found {f}")))?;
        let at = EventPosition { event: self.events, line };
        self.events += 1;
        match kind.name() {
            Some("invoke") => self.call(process, f, form, at),
            Some("ok" | "fail" | "info") => {
                self.complete(process, kind.name().unwrap_or_default(), f, form, at)
            }
            _ => Err(bad(format!("expected :invoke, :ok, :fail or :info as :type, found {kind}"))),
        }
    }

    fn call(&mut self, process: i64, f: &str, form: &Form, called: EventPosition) -> Result<(), BadInput> {
        let line = called.line;
        let (key, value) = self.key_and_value(form, line)?;
        let given = || value.ok_or_else(|| BadInput::new(line, "expected :value"));
        let call = match (self.model, f) {
            (Model::Register, "read") | (Model::Map, "get") => Call::Read,
            (Model::Register, "write") | (Model::Map, "put") => Call::Write(self.content(given()?, line)?),
            (Model::Register, "cas") => {
                let Form::List(pair) = given()? else {
                    return Err(BadInput::new(line, "expected two values [old new] as :value of a :cas"));
                };
                let [expected, new] = pair.as_slice() else {
                    let detail =
                        format!("expected two values [old new] as :value of a :cas, found {}", pair.len());
                    return Err(BadInput::new(line, detail));
                };
                Call::Cas(self.content(expected, line)?, self.content(new, line)?)
            }
            (Model::Map, "append") => Call::Append(self.content(given()?, line)?.unwrap_or_default()),
            (Model::Register, _) => {
                let detail = format!("expected :read, :write or :cas as :f (or --model map), found {f}");
                return Err(BadInput::new(line, detail));
            }
            (Model::Map, _) => {
                let detail = format!("expected :get, :put or :append as :f (or --model register), found {f}");
                return Err(BadInput::new(line, detail));
            }
        };
        if let Some(open) = self.open.insert(process, self.calls.len()) {
            let before = self.calls[open].1.called.line;
            let detail = format!("expected the completion of what process {process} called in line {before}");
            return Err(BadInput::new(line, format!("{detail}, found another call")));
        }
        self.calls.push((key, RecordedOperation { process, f: f.to_owned(), call, called, completed: None }));
        Ok(())
    }

    fn complete(
        &mut self,
        process: i64,
        kind: &str,
        f: &str,
        form: &Form,
        at: EventPosition,
    ) -> Result<(), BadInput> {
        let line = at.line;
        let Some(open) = self.open.remove(&process) else {
            let detail = format!("expected an :invoke of process {process} before this :{kind}");
            return Err(BadInput::new(line, detail));
        };
        let (key, RecordedOperation { f: called_f, called, call, .. }) = &self.calls[open];
        if f != called_f {
            let detail = format!("expected the :f of line {}, :{called_f}, found {f}", called.line);
            return Err(BadInput::new(line, detail));
        }
        let outcome = match (kind, call) {
            ("fail", _) => Outcome::Failed,
            ("ok", Call::Read) => {
                let (seen_key, seen) = self.key_and_value(form, line)?;
                if seen_key != *key {
                    let detail = format!("expected {key} as in line {}, found {seen_key}", called.line);
                    return Err(BadInput::new(line, detail));
                }
                let seen = seen.ok_or_else(|| BadInput::new(line, "expected the :value that was seen"))?;
                Outcome::Ok(self.content(seen, line)?)
            }
            ("ok", _) => Outcome::Ok(None),
            _ => Outcome::Unknown,
        };
        self.calls[open].1.completed = Some((at, outcome));
        Ok(())
    }

    /// Extracts an event's key, and its value if it has one.
    fn key_and_value<'a>(&self, form: &'a Form, line: usize) -> Result<(Key, Option<&'a Form>), BadInput> {
        let value = form.get("value");
        let (key, value) = match (form.get("key"), value, self.model) {
            (Some(Form::Nil) | None, _, Model::Register) => return Ok((Key::Only, value)),
            (Some(key), _, _) => (key, value),
            (None, Some(Form::List(pair)), Model::Map) if pair.len() == 2 => (&pair[0], Some(&pair[1])),
            (None, _, Model::Map) => {
                return Err(BadInput::new(line, "expected :key, or [key value] as :value"));
            }
        };
        match key {
            Form::Text(text) | Form::Word(text) => Ok((Key::new(text.clone()), value)),
            _ => Err(BadInput::new(line, format!("expected a name or number as key, found {key}"))),
        }
    }

    fn content(&self, form: &Form, line: usize) -> Result<Content, BadInput> {
        match form {
            Form::Nil => Ok(None),
            Form::Text(text) if text.is_empty() && self.model == Model::Map => Ok(None),
            Form::Text(text) | Form::Word(text) => Ok(Some(text.clone())),
            Form::List(_) | Form::Map(_) => {
                Err(BadInput::new(line, format!("expected a value such as nil, 3 or \"a\", found {form}")))
            }
        }
    }

    fn finish(self) -> Result<History, BadInput> {
        if self.calls.is_empty() {
            return Err(BadInput::new(1, "expected at least one operation"));
        }
        let mut keys: BTreeMap<Key, Vec<RecordedOperation>> = BTreeMap::new();
        for (key, recorded) in self.calls {
            keys.entry(key).or_default().push(recorded);
        }
        Ok(History { keys })
    }
}

fn field<'a>(form: &'a Form, name: &str, line: usize) -> Result<&'a Form, BadInput> {
    form.get(name).ok_or_else(|| BadInput::new(line, format!("expected :{name} in this operation")))
}

#[cfg(test)]
mod tests;
