package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"time"
)

const metadataService = "http://169.254.169.254/v1"

// metadata is the response of the metadata service.
type metadata struct {
	Generation        int64             `json:"generation"`
	Hostname          string            `json:"hostname"`
	SSHKeys           []string          `json:"ssh_keys"`
	SSHKeysGeneration int64             `json:"ssh_keys_generation"`
	Metadata          map[string]string `json:"metadata"`
}

// followMetadata long-polls the metadata service and applies each change.
func (g *guest) followMetadata(ctx context.Context) {
	lastTag := ""
	for ctx.Err() == nil {
		m, tag, err := readMetadata(ctx, lastTag)
		if err == nil && tag != lastTag {
			if err = g.identity.update(m); err == nil {
				err = reportKeys(ctx, m.SSHKeysGeneration)
			}
		}
		if err != nil {
			pause(ctx, time.Second)
			continue
		}
		lastTag = tag
		if m.Metadata["freehold-log"] == "on" {
			g.journal.start(journalInterval)
		}
	}
}

// reportKeys tells the host that a generation of SSH keys is installed.
func reportKeys(ctx context.Context, generation int64) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPut, fmt.Sprint(metadataService, "/ssh_keys_installed/", generation), nil)
	if err != nil {
		return err
	}
	// The host accepts the report only from a privileged port.
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{Port: 665 + rand.IntN(1024-665)}}
	client := http.Client{Transport: &http.Transport{DialContext: dialer.DialContext, DisableKeepAlives: true}}
	response, err := client.Do(request)
	if err != nil {
		return fmt.Errorf("report the installed SSH keys: %w", err)
	}
	return response.Body.Close()
}

// readMetadata waits for metadata whose ETag differs from lastTag. If the poll times out, it returns
// lastTag as the tag.
func readMetadata(ctx context.Context, lastTag string) (m metadata, tag string, err error) {
	const wait = 30
	ctx, cancel := context.WithTimeout(ctx, (wait+10)*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, metadataService, nil)
	if err != nil {
		return m, "", err
	}
	if lastTag != "" {
		request.Header.Set("If-None-Match", lastTag)
		request.Header.Set("Prefer", fmt.Sprintf("wait=%d", wait))
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return m, "", fmt.Errorf("read the metadata: %w", err)
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case http.StatusNotModified:
		return m, lastTag, nil
	case http.StatusOK:
		err = json.NewDecoder(io.LimitReader(response.Body, 4<<20)).Decode(&m)
		return m, response.Header.Get("ETag"), err
	default:
		return m, "", fmt.Errorf("metadata service returned %s", response.Status)
	}
}
