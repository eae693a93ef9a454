"""Fuzzing a client: its calls are made again and again, while their replies have faults.

Start reading at `driver`, whose `CallFault` lists the faults. `search` chooses them, and `checks` judges the
results.

A relay between the client and an ordinary server cuts, delays and ends the live replies. Recorded replies
would not fit transaction ids, nonces or TLS. The relay uses only the standard library, so that the script of
a finding can contain the same code.

The user gives two or more calls, because a stale reply shows only if the next call expects another answer.
One rule then holds for every protocol: a call returns its plain result or fails, and the next call gets its
own result. Control runs decide what else is legitimate. A refused connection shows whether a value such as
None means failure. Runs without the failed calls show which results follow from lost requests, and a single
reset shows whether the client reconnects at all.

A call may fail or be slow only if the relay has ended a connection, held a reply back, or seen the server
close. Otherwise the call must succeed after idle time, take about its usual time, and send its request once.
Backoff looks like a slow call. So it is allowed from a failed connection until the next success, unless the
wait equals the client's timeout.

The relay is never silent for good, because waiting for a silent server without a timeout is a legitimate
choice. Only a wait that outlasts the reply, or the end of the connection, counts as a hang.

Without the protocol, the fuzzer cannot tell a malformed reply from a well-formed wrong one. So after a wrong
reply, it judges later results only if the client has raised an exception itself. A control run with garbage
shows the class of that exception.

A cancellation has three forms. `Task.cancel` behaves differently before and after the awaited future has its
result. A cancel scope of anyio also cancels each later `await`, and so interrupts cleanup.
"""
