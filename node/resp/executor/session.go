package executor

import (
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
	"github.com/starling-kv/starling/node/resp/queues"
)

// procedureSession is the [command.Session] of a command that runs atomically at one replica (in a
// procedure). All reads and writes go to a write buffer, which only one goroutine may use.
type procedureSession struct {
	call command.Call
	exec *execution
}

var errNestedProcedure = errors.New("a procedure cannot forward a command to another home")

func (s *procedureSession) Bucket() string { return s.exec.bucket }

func (s *procedureSession) HasHomes() bool { return false }

func (s *procedureSession) HasOldMember() bool { return false }

func (s *procedureSession) Store() command.Store { return s.exec.buffer }

// Options returns the zero value. Quorum options are set once for the commit of the whole forwarded request,
// so its individual commands have none.
func (s *procedureSession) Options() coordinator.Options { return coordinator.Options{} }

func (s *procedureSession) Reserve(n int) error {
	if s.exec.reserved += n; s.exec.reserved > command.MaxProcedureMemory {
		return command.ErrProcedureMemory
	}
	return nil
}

func (s *procedureSession) RunAtHome(kv.Key, ...[]byte) ([]byte, error) {
	return nil, errNestedProcedure
}

func (s *procedureSession) Parallel(n int, do func(one *command.Call, i int) error) (err error) {
	for i := 0; i < n && err == nil; i++ {
		err = do(&s.call, i)
	}
	return err
}

func (s *procedureSession) Publish(messages [][]byte) int64 {
	s.exec.messages = append(s.exec.messages, messages...)
	return 0
}

func (s *procedureSession) Query(query coordinator.Query) (coordinator.QueryResult, error) {
	return s.exec.buffer.Query(s.call.Ctx, query)
}

func (s *procedureSession) Mutate(mutation coordinator.Mutation) (coordinator.MutationResult, error) {
	return s.exec.buffer.Mutate(s.call.Ctx, mutation)
}

func (s *procedureSession) ClearItems(key kv.Key) (int, error) {
	return queues.ClearItems(&s.call, key, s.exec.clearing)
}

func (s *procedureSession) Eval() error {
	e, err := ParseEval(&s.call)
	if err != nil {
		return err
	}
	if e.Script, err = s.exec.scripts.Load(s.call.Text(1)); err != nil {
		return proto.Errorf("Error compiling script: %v", err)
	}
	if s.exec.replied > command.MaxProcedureMemory {
		return command.ErrProcedureMemory
	}
	return s.exec.runScript(&s.call, e)
}
