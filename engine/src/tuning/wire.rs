//! Tuning on the wire. The question travels as a read of shard 0, like that for a node's notice. So a node that knows
//! no tuning answers it too, in another way, and the client can say so.
//!
//! ```text
//! key of the read:      | "floetun1" | rkyv archive of `Question` |
//! value of the answer:  | "floetun1" | rkyv archive of `Reply`    |
//! ```

use super::Tuner;
use crate::codec::notice::NODE;
use bytes::Bytes;
use floe_shard::request::{Answer, Consistency, Query, Refusal, Request, Versioned};
use rkyv::rancor::{Error, Panic, ResultExt};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const MAGIC: &[u8] = b"floetun1";
/// Changes in one question: far more than there are settings.
const CHANGES_MAX: usize = 256;

#[derive(Archive, Serialize, Deserialize)]
struct Question {
    /// Names and values.
    changes: Vec<(String, String)>,
    /// The node only checks the changes.
    is_trial: bool,
}

/// The settings in force afterwards, or why the node refuses.
pub(crate) type Reply = Result<Vec<SettingStatus>, String>;

/// One setting of a running node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingStatus {
    /// The setting's name.
    pub name: String,
    /// The value in force.
    pub value: String,
    /// The default of the node's build.
    pub default: String,
    /// Where the value comes from.
    pub source: SettingSource,
    /// When the setting may change, in words.
    pub changes: String,
}

/// Where the value of a setting comes from.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// The node was started with this value, and it is the default.
    Default,
    /// The node was started with this value, and it isn't the default.
    Configuration,
    /// The node was started with another value.
    Tuned,
}

const _: () = assert!(
    size_of::<ArchivedQuestion>() == 12 && size_of::<ArchivedSettingStatus>() == 36,
    "the archived layout is the wire format"
);

/// Asks a node to make changes, or only to check them.
pub(crate) fn question(changes: &[(&str, &str)], is_trial: bool) -> Request {
    let changes = changes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let query =
        Query::Get { key: wrap(&rkyv::to_bytes::<Panic>(&Question { changes, is_trial }).always_ok()) };
    Request::Read { shard: NODE, range_epoch: 0, query, consistency: Consistency::ANY_AGE }
}

/// Decodes a node's answer to [`question`].
pub(crate) fn reply(answer: &Answer) -> Reply {
    let archive = match answer {
        Answer::Value(Some(Versioned { value, .. })) => archive_in(value),
        Answer::Refused(Refusal::Denied { reason }) => return Err(format!("denied: {reason}")),
        _ => None,
    };
    let archive = archive.ok_or(
        "the node runs an older release, which can't show or change its settings while it runs: upgrade it, or change \
         its configuration and restart it",
    )?;
    rkyv::from_bytes::<Reply, Error>(&archive).map_err(|_| "the node's answer can't be read")?
}

impl Tuner {
    /// Answers a client's request to the node itself; `None` if the request isn't about settings.
    pub(crate) fn answer(&self, request: &Request) -> Option<Answer> {
        let Request::Read { query: Query::Get { key }, .. } = request else { return None };
        let value = wrap(&rkyv::to_bytes::<Panic>(&self.reply_to(&archive_in(key)?)).always_ok());
        Some(Answer::Value(Some(Versioned { version: 1, value })))
    }

    fn reply_to(&self, archive: &AlignedVec) -> Reply {
        if archive.len() > floe_shard::KEY_BYTES_MAX {
            return Err("the changes are too long".into());
        }
        let question =
            rkyv::from_bytes::<Question, Error>(archive).map_err(|_| "the question can't be read")?;
        if question.changes.len() > CHANGES_MAX {
            return Err(format!("a node takes at most {CHANGES_MAX} changes at once"));
        }
        let changes: Vec<_> = question.changes.iter().map(|(name, value)| (&**name, &**value)).collect();
        let done =
            if question.is_trial { self.settings().tuned(&changes).map(drop) } else { self.tune(&changes) };
        done.map(|()| self.statuses()).map_err(|error| error.to_string())
    }
}

fn wrap(archive: &[u8]) -> Bytes {
    [MAGIC, archive].concat().into()
}

fn archive_in(bytes: &[u8]) -> Option<AlignedVec> {
    let mut archive = AlignedVec::new();
    archive.extend_from_slice(bytes.strip_prefix(MAGIC)?);
    Some(archive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::notice::{self, Notice};
    use crate::config::Settings;

    #[test]
    fn the_answers_of_older_nodes_are_told_as_such() {
        let notice = Some(Notice { waits: true, text: "it waits".into() });
        let released = Answer::Refused(Refusal::NoSuchShard { shard: NODE });
        for answer in [released, notice::encode_notice(None), notice::encode_notice(notice)] {
            assert!(reply(&answer).unwrap_err().contains("older release"), "{answer:?}");
        }
    }

    #[test]
    fn a_spoiled_question_causes_no_panic_and_leaves_valid_settings() {
        let tuner = Tuner::new(&Settings::default(), Vec::new(), None);
        assert_eq!(tuner.answer(&notice::question()), None);
        let request = question(&[("wal.frames_in_flight", "64")], false);
        let Request::Read { query: Query::Get { key }, .. } = request else { unreachable!() };
        let archive = archive_in(&key).unwrap();
        for (at, change) in (0..archive.len()).flat_map(|at| [(at, 1), (at, 0xFF)]) {
            let mut spoiled = archive.clone();
            spoiled[at] ^= change;
            drop(tuner.reply_to(&spoiled));
            tuner.settings().validate().unwrap();
        }
    }
}
