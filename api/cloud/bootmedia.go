package cloud

// BootMedia locates the images from which a tenant's machines boot.
type BootMedia struct {
	TalosVersion string `json:"talosVersion" doc:"The Talos version of the media."`
	Schematic    string `json:"schematic" doc:"The ID of their Image Factory schematic."`
	ISO          string `json:"iso" doc:"The URL of an image for a CD or USB drive."`
	PXE          string `json:"pxe" doc:"The URL of an iPXE script."`
	Disk         string `json:"disk" doc:"The URL of a compressed raw disk on which Talos is installed."`
}
