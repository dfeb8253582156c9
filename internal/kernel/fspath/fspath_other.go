//go:build !unix

package fspath

import "io/fs"

func setUmask(int) {}

func mayFollow(string, fs.FileInfo) bool { return true }
