package workload

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
)

// HTTP is the [Target] for the service in package records.
type HTTP struct {
	// URL is the service's address, without a path.
	URL string
	// Client defaults to [http.DefaultClient].
	Client *http.Client
}

// Write implements [Target].
func (h HTTP) Write(ctx context.Context, number int64) error {
	_, err := h.send(ctx, http.MethodPut, fmt.Sprint("/records/", number), http.StatusNoContent)
	return err
}

// Stored implements [Target]. It skips damaged records, which then count as missing.
func (h HTTP) Stored(ctx context.Context) ([]int64, error) {
	body, err := h.send(ctx, http.MethodGet, "/records", http.StatusOK)
	if err != nil {
		return nil, err
	}
	var numbers []int64
	for field := range strings.FieldsSeq(body) {
		if number, err := strconv.ParseInt(field, 10, 64); err == nil {
			numbers = append(numbers, number)
		}
	}
	return numbers, nil
}

func (h HTTP) send(ctx context.Context, method, path string, want int) (string, error) {
	request, err := http.NewRequestWithContext(ctx, method, h.URL+path, nil)
	if err != nil {
		return "", fmt.Errorf("%s %s: %w", method, path, err)
	}
	request.Close = true // an open connection could work while new ones fail
	response, err := cmp.Or(h.Client, http.DefaultClient).Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return "", fmt.Errorf("%s %s: read the response: %w", method, path, err)
	}
	if response.StatusCode != want {
		return "", fmt.Errorf("%s %s: %s: %s", method, path, response.Status, body)
	}
	return string(body), nil
}
