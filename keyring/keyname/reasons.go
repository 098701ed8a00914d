package keyname

// Excluded is the stored reason of a key that a restore suspends because, according to the audit log, an
// earlier restore held the key back.
const Excluded = "held back when a restoration was confirmed"
