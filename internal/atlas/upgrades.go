package atlas

import (
	"encoding/json"
	"errors"
)

type upgrades = []func(spec, status json.RawMessage) (json.RawMessage, json.RawMessage, error)

func refuseUploadedSnapshot(_, _ json.RawMessage) (json.RawMessage, json.RawMessage, error) {
	return nil, nil, errors.New("snapshots in the blob store are no longer supported; " +
		"with the previous release, create an image from each one that you need, and delete them all")
}

func refuseSnapshotSchedule(spec, status json.RawMessage) (json.RawMessage, json.RawMessage, error) {
	var old struct{ Snapshots *struct{} }
	_ = json.Unmarshal(spec, &old) // a malformed object fails when it is read
	if old.Snapshots != nil {
		return nil, nil, errors.New("spec.snapshots is no longer supported; remove it with the previous release, and then create a VM backup policy")
	}
	return spec, status, nil
}
