package demo

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// workload is a client of the service in the image "sandbox", which stores numbered records durably. It takes the same
// measurements as the client of the end-to-end tests, which the CLI must not import.
type workload struct {
	url string
	now func() time.Time

	attempts     int
	acknowledged []string
	// The current interruption began with the latest acknowledgment.
	interruption, failingWhileReady               time.Duration
	longestInterruption, longestFailingWhileReady time.Duration
	measuredAt                                    time.Time
}

// write tries once to store a new record. ready is whether the server calls the VM Ready.
func (w *workload) write(ctx context.Context, ready bool) error {
	w.attempts++
	number := strconv.Itoa(w.attempts)
	_, err := w.send(ctx, time.Second, http.MethodPut, "/records/"+number)
	now := w.now()
	if len(w.acknowledged) > 0 {
		elapsed := now.Sub(w.measuredAt)
		w.interruption += elapsed
		if ready {
			w.failingWhileReady += elapsed
		}
		w.longestInterruption = max(w.longestInterruption, w.interruption)
		w.longestFailingWhileReady = max(w.longestFailingWhileReady, w.failingWhileReady)
	}
	w.measuredAt = now
	if err != nil {
		return err
	}
	w.acknowledged = append(w.acknowledged, number)
	w.interruption = 0
	w.failingWhileReady = 0
	return nil
}

// missing returns the number of acknowledged records that the service does not have.
func (w *workload) missing(ctx context.Context) (count int, _ error) {
	body, err := w.send(ctx, 30*time.Second, http.MethodGet, "/records")
	if err != nil {
		return 0, err
	}
	stored := strings.Fields(body)
	for _, number := range w.acknowledged {
		if !slices.Contains(stored, number) {
			count++
		}
	}
	return count, nil
}

func (w *workload) send(ctx context.Context, timeout time.Duration, method, path string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, method, w.url+path, nil)
	if err != nil {
		return "", fmt.Errorf("%s %s: %w", method, path, err)
	}
	// This transport uses no proxy, which could not reach the sandbox's network.
	c := &http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := c.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return "", fmt.Errorf("%s %s: read the response: %w", method, path, err)
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		return "", fmt.Errorf("%s %s: %s", method, path, response.Status)
	}
	return string(body), nil
}
