"""What every part runs on: clock, timer, worker threads, tasks, and the output of one pass of the event loop.

From outside: everything here. Uses no other room.
"""
