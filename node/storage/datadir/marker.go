package datadir

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	markerName   = "STARLING"
	markerFormat = 1
	// renewedFormat is the format version of the marker file while the directory still holds data of a former
	// node id ([Identity.Renewed]). Release 0.1 rejects this version, which keeps it from serving that
	// obsolete data.
	renewedFormat = 2
	// compressedFormat is the format version while the engine may hold compressed values. Release 0.4 cannot
	// read those, and rejects this version.
	compressedFormat = 3
	// standbyFormat is the format version until a standby is promoted. Release 0.5 would serve its records, and rejects this version.
	standbyFormat = 4
	// switchedFormat is the format version while the engine is in its second folder. Release 0.8 would open the first, and rejects
	// this version.
	switchedFormat = 5
)

// damagedMarkerAdvice ends the errors that damage can cause too. The marker file has no checksum, so a changed value
// looks like that of another node or release.
const damagedMarkerAdvice = "the file " + markerName + " is damaged: " + kv.KeepDirectory

// marker is the content of the marker file, which identifies the node that owns a directory and says which
// files must exist.
type marker struct {
	Format  int         `json:"format"`
	NodeID  kv.NodeID   `json:"node_id"`
	Node    string      `json:"node"`
	Cluster hexID       `json:"cluster,omitzero"`
	Engine  engineState `json:"engine,omitzero"`
	// Emptied says that this directory replaces the node's lost disk. It is cleared once the node has
	// recorded the data loss elsewhere.
	Emptied bool `json:"emptied,omitzero"`
	// These two fields are set when the directory gets a new node id. Former is the old id, which has
	// permanently left the cluster. Renewed means that the stored data dates from the old id and must not be
	// served. [Dir.ClearPending] resets Renewed.
	Former  kv.NodeID `json:"former,omitzero"`
	Renewed bool      `json:"renewed,omitzero"`
	// Compressed says that the engine may hold compressed values.
	Compressed bool `json:"compressed,omitzero"`
	// Standby says that the records are a copy from a backup, which must not be served.
	Standby bool `json:"standby,omitzero"`
	// Switched says that the engine is in its second folder: see [Dir.SwitchEngine].
	Switched bool `json:"switched,omitzero"`
}

// minFormat returns the oldest format version of the marker file that can represent m.
func (m marker) minFormat() int {
	if m.Switched {
		return switchedFormat
	}
	if m.Standby {
		return standbyFormat
	}
	if m.Compressed {
		return compressedFormat
	}
	if m.Renewed {
		return renewedFormat
	}
	return markerFormat
}

// engineState records that an engine was opened in the directory, which may therefore contain acknowledged
// writes.
type engineState struct {
	Kind        string `json:"kind"`
	Initialised bool   `json:"initialised"`
}

// hexID is a 16-byte id that is encoded in JSON as 32 hexadecimal digits.
type hexID [16]byte

func (h hexID) MarshalText() ([]byte, error) { return []byte(hex.EncodeToString(h[:])), nil }

func (h *hexID) UnmarshalText(b []byte) error {
	if hex.DecodedLen(len(b)) != len(h) {
		return fmt.Errorf("want %d hexadecimal digits, not %q", hex.EncodedLen(len(h)), b)
	}
	_, err := hex.Decode(h[:], b)
	return err
}

// readMarker reads the marker file in dir. If there is none, the error matches [fs.ErrNotExist].
func readMarker(dir string) (marker, error) {
	path := filepath.Join(dir, markerName)
	text, err := os.ReadFile(path)
	if err != nil {
		return marker{}, err
	}
	m, err := parseMarker(text)
	switch {
	case errors.Is(err, engine.ErrFormat):
		return marker{}, fmt.Errorf("%s: %w: run the version that wrote it; if this version did, %s", path, err, damagedMarkerAdvice)
	case err != nil:
		return marker{}, fmt.Errorf("%s: %w", path, err)
	}
	return m, nil
}

func parseMarker(text []byte) (marker, error) {
	var m marker
	if err := json.Unmarshal(text, &m); err != nil {
		return marker{}, fmt.Errorf("%w: %w", engine.ErrCorrupt, err)
	}
	switch {
	case m.Format > switchedFormat:
		return marker{}, fmt.Errorf("%w: found format %d, but this version supports up to %d", engine.ErrFormat, m.Format, switchedFormat)
	case m.NodeID == 0 || m.Node == "":
		return marker{}, fmt.Errorf("%w: the node id or name is missing", engine.ErrCorrupt)
	case m.Format < markerFormat:
		return marker{}, fmt.Errorf("%w: the format is missing", engine.ErrCorrupt)
	case m.Switched != (m.Format == switchedFormat):
		return marker{}, fmt.Errorf("%w: format %d contradicts the field switched", engine.ErrCorrupt, m.Format)
	case m.Standby != (m.Format == standbyFormat):
		return marker{}, fmt.Errorf("%w: format %d contradicts the field standby", engine.ErrCorrupt, m.Format)
	case !m.Standby && !m.Switched && m.Compressed != (m.Format == compressedFormat):
		return marker{}, fmt.Errorf("%w: format %d contradicts the field compressed", engine.ErrCorrupt, m.Format)
	}
	// A damaged field name would otherwise silently reset its field, such as the warning that the node has lost its data.
	strict := json.NewDecoder(bytes.NewReader(text))
	strict.DisallowUnknownFields()
	if err := strict.Decode(new(marker)); err != nil {
		return marker{}, fmt.Errorf("%w: %w", engine.ErrCorrupt, err)
	}
	return m, nil
}

// ReadOwner returns the name of the node that the directory at path belongs to, and whether that node is in a
// cluster. It does not lock the directory. The name is empty if the directory has no owner yet.
func ReadOwner(path string) (name string, inCluster bool, err error) {
	m, err := readMarker(path)
	if errors.Is(err, fs.ErrNotExist) {
		return "", false, nil
	}
	if err != nil {
		return "", false, fmt.Errorf("data directory: %w", AddAdvice(path, err))
	}
	return m.Node, m.Cluster != hexID{}, nil
}

// writeMarker atomically and durably replaces the marker file in dir.
func writeMarker(dir string, m marker) error {
	m.Format = m.minFormat()
	text, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	return ReplaceFile(filepath.Join(dir, markerName), append(text, '\n'))
}

// findForeignFile returns the name of an entry in dir that a starting node did not create, or "" if there is
// none. It allows lost+found, because dir may be the root of a file system.
func findForeignFile(dir string) (string, error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	for _, e := range entries {
		switch e.Name() {
		case markerName, markerName + ".tmp", lockName, "lost+found":
		default:
			return e.Name(), err
		}
	}
	return "", err
}
