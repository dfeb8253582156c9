package metal

// SerialLog is a page of the output of a VM's serial port.
type SerialLog struct {
	Data    []byte `json:"data" doc:"The output, in base64."`
	Next    int64  `json:"next" doc:"The offset of the next page."`
	Size    int64  `json:"size" doc:"The offset at which the log ends."`
	Skipped int64  `json:"skipped,omitempty" required:"false" doc:"The number of requested bytes before this page that the host no longer keeps."`
}
