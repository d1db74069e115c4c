//! TPC-C's tables, their initial rows, and their consistency conditions.

use crate::common::progress::Progress;
use crate::harness::records::{RowLoader, Table, sum, under};
use crate::load::workload::Random;
use floe::{Client, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

// Each comment lists the table's key, and then its columns after a colon. w is a warehouse, d a district, c a
// customer and o an order.
pub const BY_NAME: Table = Table::new(0, 0); // w d name c
pub const CUSTOMER: Table = Table::new(1, 655); // w d c: balance, paid, payments, deliveries
pub const DISTRICT: Table = Table::new(2, 95); // w d: takings, next order
pub const HISTORY: Table = Table::new(3, 46); // w d serial: amount, the customer's w d c
pub const ITEM: Table = Table::new(4, 82); // item: price
pub const LINE: Table = Table::new(5, 54); // w d o number: item, amount, is delivered, quantity
pub const NEW_ORDER: Table = Table::new(6, 0); // w d o
pub const ORDER: Table = Table::new(7, 32); // w d o: customer, carrier, lines
pub const BY_CUSTOMER: Table = Table::new(8, 0); // w d c o
pub const STOCK: Table = Table::new(9, 306); // w item: quantity, sold, orders, remote orders
pub const WAREHOUSE: Table = Table::new(10, 89); // w: takings

pub const DISTRICTS: i64 = 10;
/// The amount that each customer has paid initially, in cents.
const FIRST_PAYMENT: i64 = 1_000;

/// The specification's non-uniform random function NURand. It returns a number from 1 to `high`.
pub fn skewed(random: &mut Random, mask: i64, high: i64) -> i64 {
    ((random.between(0, mask) | random.between(1, high)) + 123) % high + 1
}

/// The size of the database.
#[derive(Clone, Copy)]
pub struct Size {
    pub warehouses: i64,
    pub items: i64,
    /// The number of customers per district. Each initially has one order.
    pub customers: i64,
}

/// The possible numbers of committed orders, payments and deliveries. Each range starts at the acknowledged ones,
/// and extends to include those whose outcome is unknown.
pub struct CommittedRanges {
    pub orders: RangeInclusive<i64>,
    pub payments: RangeInclusive<i64>,
    pub delivered: RangeInclusive<i64>,
}

impl Size {
    pub fn names(self) -> i64 {
        self.customers / 3
    }

    fn first_delivered(self) -> i64 {
        self.customers * 7 / 10
    }

    pub fn fill(self, client: &Client) -> Result<(), Error> {
        let mut rows = RowLoader::new(client);
        let random = &mut Random::new(0);
        let progress = Progress::new("filling", (self.warehouses * DISTRICTS) as u64);
        (1..=self.items)
            .try_for_each(|item| rows.put(ITEM, &[item], [random.between(100, 10_000), 0, 0, 0]))?;
        for w in 1..=self.warehouses {
            rows.put(WAREHOUSE, &[w], [DISTRICTS * FIRST_PAYMENT * self.customers, 0, 0, 0])?;
            (1..=self.items)
                .try_for_each(|item| rows.put(STOCK, &[w, item], [random.between(10, 100), 0, 0, 0]))?;
            for d in 1..=DISTRICTS {
                rows.put(DISTRICT, &[w, d], [FIRST_PAYMENT * self.customers, self.customers + 1, 0, 0])?;
                (1..=self.customers).try_for_each(|o| self.fill_order([w, d, o], &mut rows, random))?;
                progress.at(((w - 1) * DISTRICTS + d) as u64, String::new);
            }
        }
        progress.finish(&format!("warehouses: {}", self.warehouses));
        rows.flush()
    }

    fn fill_order(self, [w, d, o]: [i64; 3], rows: &mut RowLoader, random: &mut Random) -> Result<(), Error> {
        // 1009 is prime, so this is a permutation that gives each customer one order.
        let c = o * 1009 % self.customers + 1;
        let lines = random.between(5, 15);
        let is_delivered = o <= self.first_delivered();
        let name = if c <= self.names() { c } else { skewed(random, 255, self.names()) };
        rows.put(CUSTOMER, &[w, d, c], [-FIRST_PAYMENT, FIRST_PAYMENT, 1, 0])?;
        rows.put(BY_NAME, &[w, d, name, c], [0; 4])?;
        rows.put(HISTORY, &[w, d, c], [FIRST_PAYMENT, w, d, c])?;
        rows.put(ORDER, &[w, d, o], [c, if is_delivered { random.between(1, 10) } else { 0 }, lines, 0])?;
        rows.put(BY_CUSTOMER, &[w, d, c, o], [0; 4])?;
        for line in 0..lines {
            let amount = if is_delivered { 0 } else { random.between(1, 999_999) };
            rows.put(
                LINE,
                &[w, d, o, line],
                [random.between(1, self.items), amount, is_delivered.into(), 5],
            )?;
        }
        if is_delivered { Ok(()) } else { rows.put(NEW_ORDER, &[w, d, o], [0; 4]) }
    }

    /// Returns the numbers of the consistency conditions that are violated.
    ///
    /// Conditions 1 to 12 are those of clause 3.3.2 of the specification, with 11 adjusted to allow for deliveries.
    /// Two more are added: 13 requires that each acknowledged commit was applied exactly once, and 14 that the
    /// stock sold equals the quantity ordered.
    pub fn broken_conditions(self, client: &Client, booked: &CommittedRanges) -> Result<BTreeSet<u8>, Error> {
        let mut broken = BTreeSet::new();
        let mut check = |number: u8, holds: bool| {
            if !holds {
                broken.insert(number);
            }
        };
        let history = HISTORY.read(client, &[])?;
        let districts = DISTRICT.read(client, &[])?;
        let mut paid = BTreeMap::<_, i64>::new();
        let mut all_orders = 0;
        let mut all_open = 0;
        let mut unsold = 0;
        for row in history.values() {
            *paid.entry(&row[1..]).or_default() += row[0];
        }

        for (id, [takings, ..]) in WAREHOUSE.read(client, &[])? {
            check(1, takings == sum(&districts, &id, 0));
            check(8, takings == sum(&history, &id, 0));
            unsold -= sum(&STOCK.read(client, &id)?, &id, 1);
        }

        for (id, &[takings, next, ..]) in &districts {
            let orders = ORDER.read(client, id)?;
            let open = NEW_ORDER.read(client, id)?;
            let lines = LINE.read(client, id)?;
            check(
                2,
                [&orders, &open]
                    .iter()
                    .all(|records| records.keys().last().is_none_or(|last| last[2] == next - 1)),
            );
            check(3, open.keys().next().is_none_or(|first| next - first[2] == open.len() as i64));
            check(4, sum(&orders, id, 2) == lines.len() as i64);
            check(9, takings == sum(&history, id, 0));
            let mut billed = BTreeMap::<_, i64>::new();
            for (order, &[c, carrier, count, _]) in &orders {
                check(5, (carrier == 0) == open.contains_key(order));
                check(6, under(&lines, order).count() as i64 == count);
                check(7, sum(&lines, order, 2) == carrier.signum() * count);
                *billed.entry(c).or_default() += carrier.signum() * sum(&lines, order, 1);
                unsold += if order[2] > self.customers { sum(&lines, order, 3) } else { 0 };
            }
            for (customer, [balance, own_sum, ..]) in CUSTOMER.read(client, id)? {
                let billed = billed.get(&customer[2]).unwrap_or(&0);
                check(10, balance == billed - paid.get(&customer[..]).unwrap_or(&0));
                check(12, balance + own_sum == *billed);
            }
            all_orders += orders.len() as i64;
            all_open += open.len() as i64;
        }

        let [first, delivered] = [self.customers, self.first_delivered()]
            .map(|per_district| per_district * self.warehouses * DISTRICTS);
        check(11, booked.delivered.contains(&(all_orders - all_open - delivered)));
        check(13, booked.orders.contains(&(all_orders - first)));
        check(13, booked.payments.contains(&(history.len() as i64 - first)));
        check(14, unsold == 0);
        Ok(broken)
    }
}
