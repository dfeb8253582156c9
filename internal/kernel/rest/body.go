package rest

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"mime"
	"net"
	"net/http"
	"strings"
)

// readBody returns the request body. It fails with 413 beyond limit bytes, 408 after [ReadTimeout]
// and 400 if the body is truncated.
func readBody(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	if r.ContentLength > limit {
		closeAfterResponse(w, r)
		return nil, tooLarge(limit)
	}
	if r.Body == nil || r.ContentLength == 0 {
		return nil, nil
	}
	body, err := io.ReadAll(io.LimitReader(r.Body, limit+1))
	switch netErr, _ := errors.AsType[net.Error](err); {
	case netErr != nil && netErr.Timeout():
		closeAfterResponse(w, r)
		return nil, cmp.Or(interruption(r.Context()), &Problem{Status: http.StatusRequestTimeout, Reason: ReasonBadRequest,
			Message: fmt.Sprintf("the request body was not received within %s", ReadTimeout)})
	case err != nil:
		return nil, BadRequest("read request body: %v", err)
	case int64(len(body)) > limit:
		closeAfterResponse(w, r)
		return nil, tooLarge(limit)
	}
	return body, nil
}

// closeAfterResponse closes an HTTP/1 connection instead of reading the rest of the body. HTTP/2
// resets only the stream; closing its connection would make some clients lose the response.
func closeAfterResponse(w http.ResponseWriter, r *http.Request) {
	if r.ProtoMajor == 1 {
		w.Header().Set("Connection", "close")
	}
}

func tooLarge(limit int64) *Problem {
	return newProblem(http.StatusRequestEntityTooLarge, ReasonPayloadTooLarge,
		"request body is larger than %d bytes", []any{limit})
}

// curlType is the default Content-Type of curl -d. It is treated like a missing header, which is
// safe because cross-site requests are rejected by origin, not by media type.
const curlType = "application/x-www-form-urlencoded"

// checkMediaType accepts the media type want in UTF-8, and assumes it if Content-Type is missing.
func checkMediaType(r *http.Request, want string) error {
	if e := r.Header.Get("Content-Encoding"); e != "" && !strings.EqualFold(e, "identity") {
		return BadRequest("unsupported Content-Encoding %q: send the body uncompressed", e)
	}
	got := r.Header.Get("Content-Type")
	if got == "" || got == want || got == curlType {
		return nil
	}
	media, params, err := mime.ParseMediaType(got)
	// Generated clients send every JSON body as application/json, and every PATCH route merges.
	isPatch := r.Method == http.MethodPatch && (media == "application/json" || media == "application/merge-patch+json")
	if err == nil && (media == want || isPatch) {
		if charset := params["charset"]; charset == "" || strings.EqualFold(charset, "utf-8") {
			return nil
		}
	}
	return BadRequest("Content-Type must be %s, not %q", want, got)
}
