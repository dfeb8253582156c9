package vm

import (
	"bytes"
	"encoding/binary"
	"strings"
)

// GUIDs of UEFI, in their binary form.
const (
	authenticatedStoreGUID = "\x78\x2c\xf3\xaa\x7b\x94\x9a\x43\xa1\x80\x2e\x14\x4e\xc3\x77\x92"
	globalVariableGUID     = "\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c"
	secureBootEnableGUID   = "\xc7\x0b\xa3\xf0\x08\xaf\x56\x45\x99\xc4\x00\x10\x09\xc9\x3a\x44"
)

// storeHeader begins OVMF's variable store.
type storeHeader struct {
	_    [72]byte // the header of the firmware volume
	GUID [16]byte
	_    [12]byte
}

// variableHeader is followed by the variable's name and value, and by padding to a multiple of four bytes.
type variableHeader struct {
	Marker                uint16
	State                 uint8
	_                     [33]byte
	NameBytes, ValueBytes uint32
	GUID                  [16]byte
}

// Values in a variableHeader.
const (
	variableMarker     = 0x55aa
	stateAdded         = 0x3f
	stateBeingReplaced = 0x3e // valid unless a later entry has been added
	stateTornHeader    = 0xff
)

// EnforcesSecureBoot reports whether a UEFI variable store has a platform key, and has not had Secure Boot
// turned off. With any other store, even firmware that supports Secure Boot runs unsigned code.
func EnforcesSecureBoot(vars []byte) bool {
	hasKey := len(firmwareVariable(vars, globalVariableGUID, "PK")) > 0
	enable := firmwareVariable(vars, secureBootEnableGUID, "SecureBootEnable")
	return hasKey && (len(enable) == 0 || enable[0] == 1)
}

// firmwareVariable returns the value of a variable with an ASCII name, or nil. The store is untrusted.
func firmwareVariable(vars []byte, guid, name string) (value []byte) {
	rest := bytes.NewBuffer(vars)
	var store storeHeader
	if binary.Read(rest, binary.LittleEndian, &store) != nil || string(store.GUID[:]) != authenticatedStoreGUID {
		return nil
	}
	utf16Name := strings.Join(strings.Split(name, ""), "\x00") + "\x00\x00\x00"
	var h variableHeader
	for binary.Read(rest, binary.LittleEndian, &h) == nil && h.Marker == variableMarker {
		if h.State == stateTornHeader {
			continue
		}
		entryName := rest.Next(int(h.NameBytes))
		entryValue := rest.Next(int(h.ValueBytes))
		padding := -(len(entryName) + len(entryValue)) & 3
		rest.Next(padding)
		if string(h.GUID[:]) != guid || string(entryName) != utf16Name {
			continue
		}
		switch h.State {
		case stateAdded:
			return entryValue
		case stateBeingReplaced:
			value = entryValue
		}
	}
	return value
}
