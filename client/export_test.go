package client

// ParseKeys is exported for its fuzz target.
var ParseKeys = parseKeys
