cpdef majority_vote(voters, votes)
cpdef joint_vote(incoming, outgoing, votes)
