package repository

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"os"
)

// ScratchFile holds entries that may not fit into memory, and reads them back in any order. It encrypts them with a key that
// is never stored, because they may come from an encrypted backup.
type ScratchFile struct {
	file   *os.File
	cipher cipher.AEAD
	size   int64
}

const scratchHeaderBytes = 4 // the length of an entry

// NewScratchFile creates a file in the temporary directory. The caller must close it.
func NewScratchFile() (*ScratchFile, error) {
	key := make([]byte, aes.BlockSize)
	_, _ = rand.Read(key) // it never fails
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	f := &ScratchFile{}
	if f.cipher, err = cipher.NewGCMWithRandomNonce(block); err != nil {
		return nil, err
	}
	if f.file, err = os.CreateTemp("", "starling-scratch-"); err != nil {
		return nil, explainTemporary(err)
	}
	_ = os.Remove(f.file.Name()) // a killed command then leaves nothing behind
	return f, nil
}

// Size returns the offset of the next entry.
func (f *ScratchFile) Size() int64 { return f.size }

// Truncate discards the entries from the given offset on.
func (f *ScratchFile) Truncate(offset int64) { f.size = offset }

// Append adds an entry.
func (f *ScratchFile) Append(entry []byte) error {
	//nolint:gosec // this cipher draws a random nonce, and takes none
	sealed := f.cipher.Seal(binary.BigEndian.AppendUint32(nil, uint32(len(entry)+f.cipher.Overhead())), nil, entry, nil)
	if _, err := f.file.WriteAt(sealed, f.size); err != nil {
		return explainTemporary(err)
	}
	f.size += int64(len(sealed))
	return nil
}

// ReadEntry returns the entry at an offset, and the offset of the next one.
func (f *ScratchFile) ReadEntry(offset int64) (entry []byte, next int64, err error) {
	var header [scratchHeaderBytes]byte
	if _, err := f.file.ReadAt(header[:], offset); err != nil {
		return nil, 0, err
	}
	sealed := make([]byte, binary.BigEndian.Uint32(header[:]))
	if _, err := f.file.ReadAt(sealed, offset+scratchHeaderBytes); err != nil {
		return nil, 0, err
	}
	entry, err = f.cipher.Open(sealed[:0], nil, sealed, nil)
	return entry, offset + scratchHeaderBytes + int64(len(sealed)), err
}

// Close frees the file's space.
func (f *ScratchFile) Close() { _ = f.file.Close() }
