//! The archived form of a [`RangePin`], in the registry and on the wire.
//!
//! The released layout has no field for the preferred leader's label. That label is therefore appended to `labels`
//! with the prefix `leader,`, which is unambiguous because a label cannot contain a comma.

use super::RangePin;
use rkyv::rancor::Fallible;
use rkyv::{Archive, Deserialize, Place, Serialize};

const LEADER: &str = "leader,";

#[derive(Archive, Serialize, Deserialize)]
pub struct StoredPin {
    start: Vec<u8>,
    end: Vec<u8>,
    may_split: bool,
    replication: Option<u32>,
    labels: Vec<String>,
}

impl Archive for RangePin {
    type Archived = ArchivedStoredPin;
    type Resolver = (StoredPin, StoredPinResolver);

    fn resolve(&self, (stored, resolver): Self::Resolver, out: Place<Self::Archived>) {
        stored.resolve(resolver, out);
    }
}

impl<S: Fallible + ?Sized> Serialize<S> for RangePin
where
    StoredPin: Serialize<S, Resolver = StoredPinResolver>,
{
    fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        let Self { start, end, may_split, replication, mut labels, leader } = self.clone();
        labels.extend(leader.map(|label| format!("{LEADER}{label}")));
        let stored = StoredPin { start, end, may_split, replication, labels };
        stored.serialize(serializer).map(|resolver| (stored, resolver))
    }
}

impl<D: Fallible + ?Sized> Deserialize<RangePin, D> for ArchivedStoredPin
where
    Self: Deserialize<StoredPin, D>,
{
    fn deserialize(&self, deserializer: &mut D) -> Result<RangePin, D::Error> {
        let StoredPin { start, end, may_split, replication, mut labels } =
            Deserialize::<StoredPin, D>::deserialize(self, deserializer)?;
        let leader = labels.pop_if(|last| last.starts_with(LEADER)).map(|last| last[LEADER.len()..].into());
        Ok(RangePin { start, end, may_split, replication, labels, leader })
    }
}
