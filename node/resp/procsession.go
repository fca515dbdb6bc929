package resp

import (
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// procedureSession is the [Session] of one command in a procedure. All reads and writes go to the procedure's write
// buffer, which only one goroutine may use.
type procedureSession struct {
	call Call
	exec *execution
}

var errNestedProcedure = errors.New("a procedure cannot forward a command to another home")

// The following methods implement [Session].

func (s *procedureSession) Bucket() string     { return s.exec.bucket }
func (s *procedureSession) homed() bool        { return false }
func (s *procedureSession) hasOldMember() bool { return false }
func (s *procedureSession) data() KV           { return s.exec.kv }

// options returns the zero value, because the quorum options arrive with the procedure and apply to it as a whole.
func (s *procedureSession) options() coordinator.Options { return coordinator.Options{} }

func (s *procedureSession) Reserve(n int) error {
	if s.exec.reserved += n; s.exec.reserved > heldByProgram {
		return errProgramMemory
	}
	return nil
}

func (s *procedureSession) runAtOwner(kv.Key, ...[]byte) ([]byte, error) {
	return nil, errNestedProcedure
}

func (s *procedureSession) each(n int, do func(one *Call, i int) error) (err error) {
	for i := 0; i < n && err == nil; i++ {
		err = do(&s.call, i)
	}
	return err
}

func (s *procedureSession) publish(messages [][]byte) int64 {
	s.exec.sends = append(s.exec.sends, messages...)
	return 0
}

func (s *procedureSession) askLook(query coordinator.Look) (coordinator.Looked, error) {
	return s.exec.kv.Look(s.call.ctx, query)
}

func (s *procedureSession) askEdit(mutation coordinator.Edit) (coordinator.Edited, error) {
	return s.exec.kv.Edit(s.call.ctx, mutation)
}

func (s *procedureSession) clear(key kv.Key) (int, error) {
	return ClearItems(&s.call, key, s.exec.clearing)
}

func (s *procedureSession) Eval() error {
	e, err := ParseEval(&s.call)
	if err != nil {
		return err
	}
	if e.script, err = s.exec.scripts.Load(s.call.word(1)); err != nil {
		return failf("Error compiling script: %v", err)
	}
	if s.exec.replied > heldByProgram {
		return errProgramMemory
	}
	return s.exec.evaluate(&s.call, e)
}
