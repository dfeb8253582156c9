package vm

import (
	"encoding/binary"
	"slices"
	"testing"
	"unicode/utf16"
)

func TestEnforcesSecureBoot(t *testing.T) {
	entry := func(guid, name string, state, value byte) []byte {
		h := variableHeader{Marker: variableMarker, State: state, NameBytes: uint32(2*len(name) + 2), ValueBytes: 1, GUID: [16]byte([]byte(guid))}
		data, _ := binary.Append(nil, binary.LittleEndian, h)
		data, _ = binary.Append(data, binary.LittleEndian, utf16.Encode([]rune(name+"\x00")))
		data = append(data, value)
		return append(data, make([]byte, -len(data)&3)...)
	}
	const deleted = 0x3c
	key := entry(globalVariableGUID, "PK", stateAdded, 7)
	enable := func(state, value byte) []byte { return entry(secureBootEnableGUID, "SecureBootEnable", state, value) }
	header, _ := binary.Append(nil, binary.LittleEndian, storeHeader{GUID: [16]byte([]byte(authenticatedStoreGUID))})
	for name, c := range map[string]struct {
		entries []byte
		want    bool
	}{
		"empty":           {nil, false},
		"key":             {key, true},
		"truncated":       {key[:64], false},
		"deleted key":     {entry(globalVariableGUID, "PK", deleted, 7), false},
		"other vendor":    {entry(secureBootEnableGUID, "PK", stateAdded, 7), false},
		"turned off":      {slices.Concat(key, enable(stateBeingReplaced, 1), enable(stateAdded, 0)), false},
		"turned on again": {slices.Concat(enable(deleted, 0), key, enable(stateAdded, 1)), true},
	} {
		if got := EnforcesSecureBoot(slices.Concat(header, c.entries)); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
