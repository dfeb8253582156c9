// Package applytest lets tests stand in for the apply service.
package applytest

import (
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/store"
)

// WriteRecord stores rec. Outside tests, only package apply can write a record.
func WriteRecord(tx store.Tx, rec *apply.Record) error {
	return record.Kind[apply.Record]("apply").Write(tx, rec.UID, *rec)
}
