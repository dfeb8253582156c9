package agent_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	agentapi "freehold.dev/freehold/client/agent"
)

// fixedResponse is a transport that always returns the same response.
type fixedResponse struct {
	status int
	body   []byte
}

func (a fixedResponse) RoundTrip(r *http.Request) (*http.Response, error) {
	rec := httptest.NewRecorder()
	rec.WriteHeader(a.status)
	_, _ = rec.Write(a.body)
	resp := rec.Result()
	resp.Request = r
	return resp, nil
}

// FuzzResponses checks that any response yields a value or an error, and that API errors always
// have a code and a message.
func FuzzResponses(f *testing.F) {
	for _, seed := range []string{
		`{"commands":[{"attempt_id":"a","intent_id":"i","stream_id":"s","generation":3,"state":"running","expires_at":"2026-01-01T00:00:00Z","expires_in_ms":30000}],"full_required":true,"requests":[{"request_id":"r","kind":"logs"}]}`,
		`{"accepted_seq":3,"full_required":false}`, `{"code":"stale_report","message":"old","details":{"boot_seq":1,"report_seq":2}}`,
		`{"code":"challenge_required","message":"sign","details":{"challenge":"c"}}`, `{"code":"x","message":"y","details":[1]}`,
		`{"config_version":"cfg-1","engine":"process","digest":"sha256:00","content":"x"}`, `null`, `[]`, ``, `<html>`,
	} {
		for _, status := range []int{200, 401, 409, 502} {
			f.Add(status, []byte(seed))
		}
	}
	f.Fuzz(func(t *testing.T, status int, body []byte) {
		if status < 200 || status > 599 {
			return
		}
		c, err := agentapi.New(agentapi.Options{Server: "http://hub", HTTPClient: &http.Client{Transport: fixedResponse{status, body}}})
		if err != nil {
			t.Fatal(err)
		}
		_, reported := c.Report(t.Context(), agentv1.Report{})
		_, polled := c.Commands(t.Context(), 0)
		_, fetched := c.Config(t.Context(), "cfg-1")
		_, renewed := c.Session(t.Context(), agentv1.SessionRequest{}, make([]byte, 64))
		for _, err := range []error{reported, polled, fetched, renewed, c.Respond(t.Context(), "r", agentv1.Response{})} {
			var apiErr *agentapi.Error
			switch {
			case errors.As(err, &apiErr):
				if apiErr.Code == "" || apiErr.Message == "" || apiErr.Status != status {
					t.Fatalf("%d %q became %+v", status, body, apiErr)
				}
				_, _ = apiErr.Cursor(), apiErr.Challenge()
			case err == nil && status >= 300:
				t.Fatalf("%d %q was treated as success", status, body)
			}
		}
	})
}
