package confighistory

// The values of ApplyRequest.via. They are stored in the history, and must not change.
const (
	ViaFile      = "file"   // iapmesh apply, or a program that sends resources without reading them first
	ViaUpload    = "upload" // a file that is uploaded in the console
	ViaEdit      = "edit"   // a change to the current version, such as a console form or iapmesh delete
	ViaTerraform = "terraform"
	ViaSetup     = "setup"
	ViaUndo      = "undo"
)
