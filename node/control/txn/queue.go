package txn

// LargeMesh is the number of trusted nodes from which the leader spreads its work over time.
const LargeMesh = 100
