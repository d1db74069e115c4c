//! CRC-64/NVME of short inputs, by carry-less multiplication. For 180 bytes it takes a quarter of the time of
//! `crc-fast`, which is made for long ones.
//!
//! The method is that of Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction":
//! each block of 16 bytes is folded into the next, and a Barrett reduction ends it. All numbers are bit-reflected.

use std::arch::x86_64::{
    __m128i, _mm_clmulepi64_si128 as multiply, _mm_cvtsi128_si64, _mm_set_epi64x, _mm_srli_si128,
    _mm_xor_si128 as xor,
};

/// From this length, `crc-fast` is at least as fast as [`checksum`].
const LONG_BYTES: usize = 768;
/// x^127 and x^191, modulo the polynomial.
const FOLD: u128 = 0x21E9_761E_2526_21AC_EADC_41FD_2BA3_D420;
/// The polynomial, and x^128 divided by it.
const BARRETT: u128 = 0x34D9_2653_5897_936B_27EC_FA32_9AEF_9F77;
/// The CRC's initial value, which inverts the first eight bytes.
const INITIAL: u128 = u64::MAX as u128;

/// Whether [`checksum`] should be used for an input of this length.
#[inline]
pub(super) fn is_preferred_for(len: usize) -> bool {
    // `crc-fast` touches 512-bit registers if it can. The first CPUs that had them, such as Skylake, then lower their
    // clock rate for a while, which costs the whole core far more than the faster checksum saves.
    let would_throttle = || is_x86_feature_detected!("avx512vl") && !is_x86_feature_detected!("vpclmulqdq");
    len >= 16 && (len < LONG_BYTES || would_throttle())
}

#[target_feature(enable = "sse2")]
#[inline]
fn register(number: u128) -> __m128i {
    _mm_set_epi64x((number >> 64) as i64, number as i64)
}

#[target_feature(enable = "pclmulqdq")]
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    // The first block may be short. It is padded with leading zeros, which do not change the CRC.
    let first_len = (bytes.len() - 1) % 16 + 1;
    let first = u128::from_le_bytes(*bytes.first_chunk().expect("no input is shorter than a block"));
    let mut state = register((first ^ INITIAL) << (128 - 8 * first_len));
    // If the first block has fewer than eight bytes, the rest of the initial value applies to the second block.
    let mut initial_left = INITIAL.checked_shr(8 * first_len as u32).unwrap_or(0);

    let fold = register(FOLD);
    let barrett = register(BARRETT);
    for block in bytes[first_len..].as_chunks().0 {
        let next = register(u128::from_le_bytes(*block) ^ std::mem::take(&mut initial_left));
        state = xor(xor(multiply::<0x00>(state, fold), next), multiply::<0x11>(state, fold));
    }

    // Reduce the remaining 128 bits to the 64-bit CRC.
    let folded = xor(multiply::<0x10>(state, fold), _mm_srli_si128::<8>(state));
    let quotient = multiply::<0x00>(folded, barrett);
    let rest = _mm_srli_si128::<8>(xor(folded, multiply::<0x10>(quotient, barrett)));
    !(_mm_cvtsi128_si64(xor(rest, quotient)) as u64)
}

#[cfg(test)]
mod tests {
    use crc_fast::{CrcAlgorithm, checksum};
    use floe_checker::random::Random;

    #[test]
    fn crc64_matches_the_library_for_every_length() {
        let mut random = Random::new(1);
        for len in (0..super::LONG_BYTES + 20).chain([100_003]) {
            let bytes = Vec::from_iter((0..len).map(|_| random.below(256) as u8));
            assert_eq!(crate::sys::crc64(&bytes), checksum(CrcAlgorithm::Crc64Nvme, &bytes), "{len} bytes");
        }
    }
}
