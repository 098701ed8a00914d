package userclient

var (
	ListenForCode = listenForCode
	CloseError    = closeError
)
