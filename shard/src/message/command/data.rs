//! [`Data`] defines which argument types can be used as the keys and values of a batch, which keeps them until it
//! is sent.

use bytes::Bytes;
use std::borrow::Cow;
use std::sync::Arc;

/// A key or a value.
///
/// It can be borrowed, as `&x` where `x` is a `Vec<u8>`, a `String`, an array, a slice or [`Bytes`]. It can also be
/// passed by value without a copy, as a `Vec<u8>`, a `String`, [`Bytes`], or any other type that converts into
/// `Bytes`.
///
/// `Form` is always inferred. It is `Bytes` for an argument that is passed by value, and `u8` for a borrowed one.
///
/// ```
/// let (name, id) = (String::from("ice"), 7_u64);
/// let mut batch = floe_shard::WriteBatch::new();
/// batch.put(&name, &id.to_be_bytes()).put("floe", name);
///
/// fn delete(batch: &mut floe_shard::WriteBatch, key: &[u8]) {
///     batch.delete(&key); // `&`, although it is a reference: without, the slice itself would be kept.
/// }
/// # delete(&mut batch, b"berg");
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be a key or a value",
    label = "neither `&x` of something that holds bytes, nor `Bytes`, a `Vec<u8>` or a `String`"
)]
pub trait Data<Form> {
    /// Returns the bytes, and copies them if they were borrowed.
    fn into_bytes(self) -> Bytes;
}

impl<T: Into<Bytes>> Data<Bytes> for T {
    fn into_bytes(self) -> Bytes {
        self.into()
    }
}

impl<T: BorrowedData> Data<u8> for &T {
    fn into_bytes(self) -> Bytes {
        self.to_bytes()
    }
}

/// The types that can be borrowed as `Data`. This is an explicit list instead of all `AsRef<[u8]>` types, because
/// `Form` would be ambiguous for a caller's type whose reference also converts into `Bytes`.
trait BorrowedData: AsRef<[u8]> {
    fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl BorrowedData for Bytes {
    fn to_bytes(&self) -> Bytes {
        self.clone()
    }
}

impl<T: BorrowedData + ?Sized> BorrowedData for &T {
    fn to_bytes(&self) -> Bytes {
        T::to_bytes(self)
    }
}

impl BorrowedData for [u8] {}
impl BorrowedData for str {}
impl BorrowedData for String {}
impl BorrowedData for Vec<u8> {}
impl BorrowedData for Box<[u8]> {}
impl BorrowedData for Arc<[u8]> {}
impl BorrowedData for Cow<'_, [u8]> {}
impl<const N: usize> BorrowedData for [u8; N] {}
