package client

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Discover scans a network and registers the machines that are in Talos maintenance mode. It calls
// progress, if not nil, for each event. If ctx is canceled, the machines found so far stay registered.
func (c *Client) Discover(ctx context.Context, in cloudv1.DiscoveryRequest, progress func(cloudv1.DiscoveryEvent)) (*cloudv1.Discovery, error) {
	r := request{Method: http.MethodPost, Path: machinesPath + "/discover", Query: params{"watch": "true"}, Body: in}
	body, err := c.http.Open(ctx, r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = body.Close() }()
	d := json.NewDecoder(body)
	for {
		var e cloudv1.DiscoveryEvent
		if err := d.Decode(&e); err != nil {
			if errors.Is(err, io.EOF) {
				return nil, errors.New("the server ended the scan early; try again")
			}
			return nil, c.http.TransportError(ctx, err)
		}
		if progress != nil {
			progress(e)
		}
		if e.Type == cloudv1.DiscoveryDone {
			return e.Result, nil
		}
	}
}
