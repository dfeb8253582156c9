package rest

import (
	"io"
	"mime"
	"net/http"
	"strconv"

	"github.com/danielgtaylor/huma/v2"
)

// Download returns a response that streams a file of a known size and closes it. The client sees a
// read error as a body that is too short. The operation's MaxDuration limits the transfer.
func Download(name string, size int64, file io.ReadCloser) *Stream {
	return &Stream{Body: func(c huma.Context) {
		defer func() { _ = file.Close() }()
		x := c.(*exchange)
		x.handled()
		x.streamed, x.w.streamed = true, true
		h := x.w.Header()
		h.Set("Content-Type", "application/octet-stream")
		h.Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": name}))
		h.Set("Content-Length", strconv.FormatInt(size, 10))
		x.w.WriteHeader(http.StatusOK)
		if x.r.Method != http.MethodHead {
			_, _ = io.Copy(x.w, file)
		}
	}}
}
